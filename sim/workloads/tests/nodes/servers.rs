//! Simulates complete servers with few enough seeds for `cargo test`. Use `sim sweep` for longer runs.
#![allow(clippy::disallowed_methods, reason = "runs the `sim` command")]

use aidb_sim::LossMode;
use aidb_sim::runtime::disk::Harm;
use aidb_sim::test_scale::scaled;
use aidb_workloads::campaign::{self, fingerprint};
use aidb_workloads::case::Case;
use aidb_workloads::profile::Profile;
use aidb_workloads::profile::node::case::{
    Action, DiskFault, Flag, Obstacle, Op, Procedure, Round, Step, Stop, Talk, Topology, Trouble, Workload,
};
use std::io::Write;
use std::process::{Command, Stdio};

#[test]
fn no_seed_violates_anything() {
    aidb_workloads::program::forward_logs();
    for (profile, runs) in
        [(Profile::Node, scaled(2, 600)), (Profile::Replica, scaled(1, 300)), (Profile::Redis, scaled(2, 1200))]
    {
        let totals = campaign::check(profile, 0..runs);
        assert!(totals.operations > runs * 10, "only {} operations of {profile}", totals.operations);
    }
}

/// Generating a case also fails if a setting has neither values nor an exclusion.
#[test]
#[ignore = "long: run with --ignored"]
fn one_block_of_seeds_has_every_pair_of_settings_and_faults() {
    let arguments = ["combinations", "--pairs", "--profile", "node"];
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_same_seed_is_the_same_run() {
    aidb_workloads::program::forward_logs();
    for seed in 0..scaled(1, 40) {
        assert_eq!(fingerprint(Profile::Node, seed), fingerprint(Profile::Node, seed), "seed {seed}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_trace_does_not_change_the_run() {
    aidb_workloads::program::forward_logs();
    let mut case = Profile::Node.case(1, &Default::default());
    let plain = case.run().outcome;
    case.world.record_trace = true;
    let traced = case.run().outcome;
    assert_eq!((traced.hash, traced.state_hash), (plain.hash, plain.state_hash));
    assert!(traced.trace.iter().any(|event| event.note.contains("listens on")), "the server's output is in it");
}

/// In some of these seeds, the trace outgrows its buffer while a command's memory is being measured.
#[test]
#[ignore = "long: run with --ignored"]
fn a_trace_does_not_count_as_server_memory() {
    for seed in 0..16 {
        let mut case = case_without_faults(seed, Topology::Single, &["engine memory"], Vec::new(), &[]);
        case.world.record_trace = true;
        assert_eq!(case.run().outcome.violation, None, "seed {seed}");
    }
}

/// These seeds have a backup during a memory check, an AOF rewrite on a deposed leader, and a replica that is killed
/// during a leadership transfer.
#[test]
#[ignore = "long: run with --ignored"]
fn harmless_coincidences_are_not_violations() {
    aidb_workloads::program::forward_logs();
    for seed in [93_000_053, 93_002_695, 93_004_279] {
        let case = Profile::Node.case(seed, &Default::default());
        assert_eq!(case.run().outcome.violation, None, "seed {seed}");
    }
}

/// In this seed, a power loss shortens a WAL segment whose header is corrupt.
#[test]
#[ignore = "long: run with --ignored"]
fn the_operator_restores_a_corrupt_file_that_has_lost_its_tail() {
    aidb_workloads::program::forward_logs();
    let case = Profile::Redis.case(919, &Default::default());
    assert_eq!(case.run().outcome.violation, None);
}

fn case_without_faults(seed: u64, topology: Topology, flags: &[&str], steps: Vec<Step>, planted: &[&str]) -> Case {
    aidb_workloads::program::forward_logs();
    let workload = Workload {
        topology,
        has_names: false,
        old_nodes: Vec::new(),
        flags: flags.iter().map(|&text| Flag { node: None, text: text.to_owned() }).collect(),
        segment_bytes_max: None,
        is_hasty: false,
        patience_ms: 3000,
        away_ms_max: 0,
        last_blow: None,
        strikes: Vec::new(),
        steps,
    };

    let mut case = Profile::Node.case(seed, &Default::default());
    case.workload = workload.into();
    case.world.faults = Default::default();
    case.world.planted = planted.iter().map(|name| (*name).to_owned()).collect();
    case
}

/// Asserts that `bug` is detected when four connections send the same rounds of pipelined requests, and that the seed
/// passes without it. `|` separates rounds, `,` separates requests, and `#` expands to a number unique to each round.
fn assert_rounds_detect(bug: &str, kind: &str, (topology, flags): (Topology, &[&str]), rounds: &str) {
    let step = |id: u32| {
        let round = |(number, (requests, connection)): (u32, (&str, u8))| {
            let requests = requests.replace('#', &number.to_string()).split(',').map(str::to_owned).collect();
            Round { connection, requests, waits: false, pause_ms: 0 }
        };
        let rounds = (id * 100..)
            .zip(rounds.split('|').flat_map(|requests| [requests; 4].into_iter().zip(0..)))
            .map(round)
            .collect();
        Step::Client {
            id,
            client: 0,
            op: Op { pause_ms: 0, node: 1, action: Action::Talk(Talk { key: None, rounds }) },
        }
    };

    let violation = |seed: u64, planted: &[&str]| {
        let case = case_without_faults(seed, topology, flags, (0..4).map(step).collect(), planted);
        case.run().outcome.violation
    };
    let seed = (0..100).find(|seed| violation(*seed, &[bug]).is_some_and(|found| found.kind == kind));
    assert_eq!(violation(seed.unwrap_or_else(|| panic!("no seed finds {bug}")), &[]), None);
}

#[test]
#[cfg(target_os = "linux")]
fn links_refuse_impostors_and_notice_silence() {
    let cases = [
        ("link_stranger_admitted", Action::Intrude, "stranger-admitted"),
        ("link_silence_unnoticed", Action::Mute, "no-progress"),
    ];
    for (bug, action, kind) in cases {
        let violation = |planted: &[&str]| {
            let step = |(id, action)| Step::Client { id, client: 0, op: Op { pause_ms: 500, node: 1, action } };
            let steps = (0..).zip([Action::Ballast(100), action.clone()]).map(step).collect();
            let case = case_without_faults(0, Topology::Cluster { nodes: 3, groups: 1 }, &[], steps, planted);
            case.run().outcome.violation.map(|violation| violation.kind)
        };
        assert_eq!([violation(&[bug]).as_deref(), violation(&[]).as_deref()], [Some(kind), None], "{bug}");
    }
}

const SINGLE: (Topology, &[&str]) = (Topology::Single, &[]);

/// The first AOF rewrite starts by writing a manifest without parts, which must not pass for restored data.
#[test]
fn a_restore_is_repeated_after_a_power_loss_in_its_first_aof_rewrite() {
    let flags = ["engine memory", "appendonly yes", "save ", "backup-target /backups"];
    let restore = |(id, disk_writes)| {
        let action = Action::Follow(Procedure::RestoreIfEmpty, Some(disk_writes));
        Step::Client { id, client: 0, op: Op { pause_ms: 0, node: 1, action } }
    };
    let steps = (0..).zip((24..64).step_by(8)).map(restore).collect();
    let case = case_without_faults(0, Topology::Single, &flags, steps, &[]);
    assert_eq!(case.run().outcome.violation, None);
}

#[test]
fn a_server_restarts_after_a_power_loss_leaves_zeros_in_its_aof() {
    let flags = ["engine memory", "appendonly yes", "appendfsync no", "save "];
    let violation = |seed, planted: &[&str]| {
        let actions = (0..3).flat_map(|_| [Action::Ballast(2000), Action::Stop(Stop::PowerLoss, Some(0))]);
        let step = |(id, action)| Step::Client { id, client: 0, op: Op { pause_ms: 200, node: 1, action } };
        let mut case =
            case_without_faults(seed, Topology::Single, &flags, (0..).zip(actions).map(step).collect(), planted);
        case.world.faults.grows_in_order = true;
        case.world.faults.loss_modes = vec![LossMode::Sectors];
        case.run().outcome.violation
    };

    let finds_bug = |seed: &u64| {
        violation(*seed, &["cmdlog_zeros_refused"]).is_some_and(|found| found.message.contains("ends in zeros"))
    };
    let seed = (0..100).find(finds_bug).expect("the bug is detected");
    assert_eq!(violation(seed, &[]), None);
}

#[test]
fn a_blocked_reader_on_a_replica_sees_whole_scripts() {
    let step = |node: u8, pause_ms, request: &str| {
        let rounds = vec![Round { connection: 0, requests: vec![request.to_owned()], waits: true, pause_ms: 0 }];
        let op = Op { pause_ms, node, action: Action::Talk(Talk { key: None, rounds }) };
        Step::Client { id: node.into(), client: node, op }
    };
    let violation = |planted: &[&str]| {
        let steps = vec![
            step(2, 1000, "xread BLOCK 900 STREAMS log $"),
            step(1, 1200, "LUA log;xadd log 1 a 1;xadd log 2 b 2"),
        ];
        case_without_faults(0, Topology::Replicas(2), &[], steps, planted).run().outcome.violation
    };
    assert_eq!(violation(&["repl_serves_in_multi"]).expect("the bug is detected").kind, "wrong-wait");
    assert_eq!(violation(&[]), None);
}

#[test]
fn sessions_prefetch_their_keys_while_reads_are_cold() {
    let talk = |requests: &str| {
        let requests = requests.split(',').map(str::to_owned).collect();
        let rounds = vec![Round { connection: 0, requests, waits: true, pause_ms: 0 }];
        Action::Talk(Talk { key: None, rounds })
    };
    let prefetches = |seed| {
        // The ballast flushes the keys, and the first read of their table finds out that the disk is cold.
        let mut actions = vec![talk("mset a 1 b 2 c 3")];
        actions.extend(std::iter::repeat_n(Action::Ballast(40_000), 4));
        actions.extend(["get a", "mget a b c", "exists a b,del b c,mset a 4 d 5,mget a b d"].map(talk));
        let step = |(id, action)| Step::Client { id, client: 0, op: Op { pause_ms: 50, node: 1, action } };
        let flags = ["memtable-bytes 65536", "block-cache-bytes 0"];
        let case = case_without_faults(seed, Topology::Single, &flags, (0..).zip(actions).map(step).collect(), &[]);

        let outcome = case.run().outcome;
        assert_eq!(outcome.violation, None, "seed {seed}");
        outcome.marks.contains("server.awaiting_reads")
    };
    assert!((0..30).any(prefetches));
}

#[test]
fn time_follows_the_order_of_scripts() {
    assert_rounds_detect("server_clock_before_locks", "time-goes-back", SINGLE, "LUA count;incr count");
}

#[test]
#[cfg(target_os = "linux")]
fn messages_follow_the_order_of_commits() {
    let cluster = (Topology::Cluster { nodes: 3, groups: 1 }, &[][..]);
    assert_rounds_detect(
        "cluster_messages_by_session",
        "messages-apart",
        cluster,
        "hello 3,subscribe news|LUA count;incr count;publish news #",
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_transaction_without_keys_publishes_at_any_node() {
    let cluster = (Topology::Cluster { nodes: 3, groups: 2 }, &[][..]);
    assert_rounds_detect(
        "cluster_messages_await_other_group",
        "lost-message",
        cluster,
        "hello 3,subscribe news|multi,publish news #,exec",
    );
}

#[test]
#[cfg(debug_assertions)]
fn the_independent_model_finds_bugs_that_the_reference_shares() {
    for (bug, rounds) in [
        ("cmd_bloom_never_grows", "bf.reserve filter# 0.01 2,bf.madd filter# a b c d"),
        ("cmd_json_trim_excludes_stop", "json.set doc# $ [1],json.arrappend doc# $ 2 3,json.arrtrim doc# $ 0 1"),
        ("cmd_xdelex_ignores_unread", "xadd log# 1-1 f 1,xgroup create log# g 0,xdelex log# ACKED IDS 1 1-1"),
    ] {
        assert_rounds_detect(bug, "wrong-reply", SINGLE, rounds);
    }
}

#[test]
fn scripts_that_list_keys_are_isolated() {
    assert_rounds_detect("cmd_listing_unlocked", "wrong-reply", SINGLE, "LUA seat#;keys *;set seat# 1");
}

#[test]
#[cfg(debug_assertions)]
fn a_replica_gets_the_last_of_two_expiry_times() {
    assert_rounds_detect(
        "cmd_first_expiry_logged",
        "copy-apart",
        (Topology::Replicas(2), &[]),
        "SET lease 1 EX 5000 EX 9000",
    );
}

#[test]
#[cfg(debug_assertions)]
fn a_law_finds_a_bug_that_the_reference_has_too() {
    assert_rounds_detect(
        "cmd_json_edit_drops_expiry",
        "wrong-reply",
        SINGLE,
        "json.set doc $ 1,expire doc 5000,json.numincrby doc $ 1",
    );
}

#[test]
fn a_write_is_durable_when_its_reply_leaves() {
    assert_rounds_detect(
        "server_sync_answers_late_write",
        "lost-write",
        (Topology::Single, &["appendfsync always"]),
        "incr count|incr count",
    );
}

#[test]
fn a_write_is_durable_when_a_reply_reveals_it() {
    let server = (Topology::Single, &["appendfsync always"][..]);
    assert_rounds_detect("server_read_before_sync", "lost-write", server, "get count|incr count|get count");
}

#[test]
fn no_write_commits_after_the_reply_to_a_pause() {
    assert_rounds_detect("server_pause_undrained", "broken-pause", SINGLE, "incr count#,client pause 20 write");
}

#[test]
fn a_master_loads_its_log_before_it_has_replicas() {
    let flags = ["engine memory", "appendonly yes", "min-replicas-to-write 1"];
    let write = Step::Client { id: 0, client: 0, op: Op { pause_ms: 1500, node: 1, action: Action::Push(1) } };
    let steps = vec![write, Step::Reopen(Default::default())];
    let outcome = case_without_faults(0, Topology::Replicas(2), &flags, steps, &[]).run().outcome;
    assert_eq!(outcome.violation, None);
}

#[test]
fn a_watch_is_raised_under_the_locks() {
    assert_rounds_detect("cmd_watch_after_unlock", "wrong-watch", SINGLE, "watch count|multi,incr count,exec");
}

#[test]
fn expiry_invalidates_a_cached_key() {
    assert_rounds_detect(
        "server_expiry_untracked",
        "stale-cache",
        SINGLE,
        "hello 3,client tracking on,set k# 1 PX 50,get k#|blpop none 0.3",
    );
}

#[test]
fn unblocked_reader_gets_invalidations_for_later_pipelined_writes() {
    let rounds = "hello 3,client tracking on|xadd s * a 1,xadd s * a 2,xread BLOCK 50 STREAMS s $";
    assert_rounds_detect("server_served_read_untracked", "stale-cache", SINGLE, rounds);
}

/// Returns the steps of one operator at node 1, without pauses.
fn steps_of(actions: impl IntoIterator<Item = Action>) -> Vec<Step> {
    let step = |(id, action)| Step::Client { id, client: 0, op: Op { pause_ms: 0, node: 1, action } };
    (0..).zip(actions).map(step).collect()
}

fn order(request: &str) -> Action {
    Action::Order(request.to_owned())
}

/// Asserts that one of the first ten seeds reports `bug` as a `kind` violation, and passes without the bug.
fn assert_detects(bug: &str, kind: &str, case_of: impl Fn(u64, &[&str]) -> Case) {
    assert_detects_within(10, bug, kind, case_of);
}

fn assert_detects_within(seeds: u64, bug: &str, kind: &str, case_of: impl Fn(u64, &[&str]) -> Case) {
    let violation = |seed, planted: &[&str]| case_of(seed, planted).run().outcome.violation;
    let seed = (0..seeds).find(|seed| violation(*seed, &[bug]).is_some_and(|found| found.kind == kind));
    assert_eq!(violation(seed.unwrap_or_else(|| panic!("no seed finds {bug}")), &[]), None);
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_allocator_reveals_uncharged_client_state() {
    let case =
        |seed, planted: &[&str]| case_without_faults(seed, Topology::Single, &["engine memory"], Vec::new(), planted);
    assert_detects("server_state_uncharged", "unbounded", case);
    // A run probes a sample of the commands, so only about one seed in thirty creates a user.
    assert_detects_within(200, "server_definitions_uncharged", "unbounded", case);
    for seed in 0..16 {
        assert_eq!(case(seed, &[]).run().outcome.violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_allocator_reveals_unreported_memory() {
    assert_detects("server_garbage_kept", "unbounded", |seed, planted| {
        case_without_faults(seed, Topology::Single, &["engine memory"], Vec::new(), planted)
    });
}

#[test]
fn failover_waits_for_target_replica() {
    let actions = [Action::Cut(vec![2], 500, true), order("failover TO @replica0 6379")];
    assert_detects("server_failover_to_lagging", "lost-write", |seed, planted| {
        case_without_faults(seed, Topology::Replicas(3), &[], steps_of(actions.clone()), planted)
    });
}

#[test]
fn failover_timeout_during_handover_leaves_one_master() {
    assert_detects("server_handover_given_up_at_once", "no-progress", |seed, planted| {
        let steps = steps_of([order("failover TIMEOUT 150")]);
        let mut case = case_without_faults(seed, Topology::Replicas(2), &[], steps, planted);
        case.world.faults.frame_latency_ns_max = 30_000_000;
        case
    });
}

#[test]
fn aborted_shutdown_nosave_does_not_affect_next_shutdown() {
    // The replica lags, so the first shutdown waits for it.
    let aborted = Action::Beside(Box::new(order("shutdown NOSAVE")), 100, Box::new(order("shutdown ABORT")));
    let actions = [Action::Cut(vec![2], 500, true), Action::Push(1), aborted, Action::Stop(Stop::Terminate, Some(0))];
    let flags = ["engine memory", "save 900 1"];
    let mut case = case_without_faults(0, Topology::Replicas(2), &flags, steps_of(actions), &[]);
    case.world.record_trace = true;

    let outcome = case.run().outcome;
    assert_eq!(outcome.violation, None);
    for line in ["shutdown aborted", "saved the RDB file keys=1 "] {
        assert!(outcome.trace.iter().any(|event| event.note.contains(line)), "{line}");
    }
}

#[test]
fn a_server_in_memory_restores_no_backup_over_its_files() {
    let flags = ["engine memory", "save 900 1", "backup-target /backups", "backup-restore-if-empty yes"];
    let actions = [Action::Push(1), Action::Backup(None), Action::Push(1), Action::Stop(Stop::Terminate, Some(0))];
    assert_detects("server_restores_over_files", "lost-write", |seed, planted| {
        case_without_faults(seed, Topology::Single, &flags, steps_of(actions.clone()), planted)
    });
}

#[test]
#[cfg(target_os = "linux")]
fn node_reaches_leader_with_zero_cluster_wait() {
    let cluster = Topology::Cluster { nodes: 3, groups: 1 };
    let mut case = case_without_faults(0, cluster, &["cluster-wait 0"], Vec::new(), &[]);
    case.world.faults.frame_latency_ns_max = 2_000_000;
    assert_eq!(case.run().outcome.violation, None);
}

#[test]
fn a_killed_client_writes_nothing() {
    assert_detects("server_killed_client_goes_on", "wrong-rights", |seed, planted| {
        let steps = steps_of([Action::Fence(Obstacle::Locks, "id".to_owned())]);
        case_without_faults(seed, Topology::Single, &[], steps, planted)
    });
}

#[test]
fn a_running_transaction_keeps_its_permissions_and_scripts() {
    for bug in ["acl_revoked_in_exec", "acl_revoked_in_script", "server_scripts_change_in_exec"] {
        assert_detects_within(60, bug, "wrong-report", |seed, planted| {
            case_without_faults(seed, Topology::Single, &[], Vec::new(), planted)
        });
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "long: run with --ignored"]
fn a_standby_cluster_refuses_a_replaced_master() {
    for groups in [1, 3] {
        let case = |seed, planted: &[&str]| {
            case_without_faults(seed, Topology::Cluster { nodes: 3, groups }, &[], Vec::new(), planted)
        };
        assert_detects("standby_forgets_its_source", "data-given-up", case);
        for seed in 0..24 {
            assert_eq!(case(seed, &[]).run().outcome.violation, None, "seed {seed}");
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "long: run with --ignored"]
fn a_standby_resumes_after_the_loss_of_a_leader() {
    let case = |seed, planted: &[&str]| {
        let op = Op { pause_ms: 0, node: 1, action: Action::Trouble(Trouble::Standby) };
        let steps = vec![Step::Client { id: 0, client: 0, op }];
        case_without_faults(seed, Topology::Cluster { nodes: 3, groups: 1 }, &[], steps, planted)
    };
    assert_detects("standby_backlog_stays_on_leader", "no-progress", case);
    for seed in 0..8 {
        assert_eq!(case(seed, &[]).run().outcome.violation, None, "seed {seed}");
    }
}

/// Returns whether some seed detects `bug` with a single operator step, and passes without the bug.
fn step_detects(bug: &str, topology: Topology, more_flags: &[&str], action: &Action) -> bool {
    let flags = [&["scrub-every 2s", "memtable-bytes 65536", "http-port 9121"], more_flags].concat();
    let violation = |seed: u64, planted: &[&str]| {
        let op = Op { pause_ms: 0, node: seed as u8 % topology.nodes() + 1, action: action.clone() };
        let case = case_without_faults(seed, topology, &flags, vec![Step::Client { id: 0, client: 0, op }], planted);
        let violation = case.run().outcome.violation;
        println!("{action:?}, seed {seed}, {planted:?}: {violation:?}");
        violation
    };
    (0..40).find(|seed| violation(*seed, &[bug]).is_some()).is_some_and(|seed| violation(seed, &[]).is_none())
}

#[test]
#[ignore = "long: run with --ignored"]
fn disk_faults_expose_planted_bugs() {
    let cluster = Topology::Cluster { nodes: 3, groups: 1 };
    let mut missed = vec![
        ("server_everysec_unbounded", Topology::Single, DiskFault::Hang),
        ("health_stall_unnoticed", cluster, DiskFault::Hang),
        ("health_ready_without_copies", cluster, DiskFault::Replaced),
        ("repair_drops_table_early", cluster, DiskFault::Table(Harm::Flip, 500, false)),
        ("repair_unfit_leader_stays", cluster, DiskFault::Slow),
    ];
    missed.retain(|(bug, topology, fault)| !step_detects(bug, *topology, &[], &Action::Ail(fault.clone())));
    assert_eq!(missed, []);
}

#[test]
#[ignore = "long: run with --ignored"]
fn cluster_wide_faults_expose_planted_bugs() {
    let cluster = Topology::Cluster { nodes: 3, groups: 1 };
    let mut missed = vec![
        ("repair_trusts_first_error", cluster, Trouble::ReadErrors(true)),
        ("repair_skips_unreadable_range", cluster, Trouble::Rot(false)),
        ("cluster_stall_in_round", cluster, Trouble::Import),
        ("health_hanging_leader_stays", cluster, Trouble::HangingReads),
        ("repair_keeps_last_entries", cluster, Trouble::TwoDamaged(true)),
        ("cluster_spares_vote", Topology::Cluster { nodes: 5, groups: 1 }, Trouble::ScaleDown),
        ("replica_follows_restored_master", Topology::Replicas(2), Trouble::RestoredMaster),
    ];

    missed.retain(|(bug, topology, trouble)| {
        let is_cluster = matches!(topology, Topology::Cluster { .. });
        let cluster_flags = ["block-cache-bytes 65536", "cluster-copies 3", "cluster-log-bytes 1048576"];
        let flags: &[&str] = if is_cluster { &cluster_flags } else { &[] };
        !step_detects(bug, *topology, flags, &Action::Trouble(*trouble))
    });
    assert_eq!(missed, []);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "long: run with --ignored"]
fn old_nodes_expose_planted_format_gate_bugs() {
    let new_format = (1, Action::Send(vec!["BF.ADD filter item".to_owned()]));
    let go_back = (3, Action::GoBack(Stop::Terminate));
    let stay_away = (3, Action::Stop(Stop::Kill, None));
    let cases = [
        ("gate_mark_not_written", "old-node-misreads", vec![], vec![new_format.clone(), go_back.clone()]),
        ("gate_follower_unmarked", "old-node-misreads", vec![], vec![new_format.clone(), go_back.clone()]),
        ("gate_old_node_admitted", "old-node-misreads", vec![], vec![stay_away, new_format.clone(), go_back]),
        // Node 3 leads the meta group, and an old leader knows no later version.
        ("gate_version_of_newest_node", "old-node-misreads", vec![2], vec![]),
        ("gate_ignores_old_nodes", "false-refusal", vec![3], vec![new_format]),
    ];

    for (bug, kind, old_nodes, actions) in cases {
        let step = |(id, (node, action))| Step::Client { id, client: 0, op: Op { pause_ms: 2000, node, action } };
        let last = (1, Action::Ballast(100));
        let steps: Vec<Step> = (0..).zip(actions.into_iter().chain([last])).map(step).collect();
        let violation = |seed: u64, planted: &[&str]| {
            let mut case =
                case_without_faults(seed, Topology::Cluster { nodes: 3, groups: 1 }, &[], steps.clone(), planted);
            if let aidb_workloads::profile::Workload::Node(workload) = &mut case.workload {
                workload.old_nodes.clone_from(&old_nodes);
            }
            case.run().outcome.violation
        };
        let seed = (0..10).find(|seed| violation(*seed, &[bug]).is_some_and(|found| found.kind == kind));
        assert_eq!(violation(seed.unwrap_or_else(|| panic!("no seed finds {bug}")), &[]), None, "{bug}");
    }
}

/// Has four clients write three times the cache's capacity, and returns whether any write was rejected.
fn cache_rejects_write(seed: u64, planted: &[&str]) -> bool {
    let step = |id: u32| {
        let action = Action::Send((0..16).map(|key| format!("SET cached{id}.{key} {:016000} EX 3600", 0)).collect());
        Step::Client { id, client: (id % 4) as u8, op: Op { pause_ms: 0, node: 1, action } }
    };
    let flags = ["engine memory", "maxmemory 1mb", "maxmemory-policy volatile-lru"];
    let mut case = case_without_faults(seed, Topology::Single, &flags, (1..=12).map(step).collect(), planted);
    case.world.record_trace = true;
    let outcome = case.run().outcome;
    assert_eq!(outcome.violation, None);
    outcome.trace.iter().any(|event| event.note.contains("OOM command"))
}

#[test]
fn a_full_cache_refuses_no_write_while_it_can_evict() {
    let seed = (0..200).find(|seed| cache_rejects_write(*seed, &["server_room_taken_by_others"]));
    let seed = seed.expect("a seed shows the race");
    assert!(!(seed..seed + scaled(3, 100)).any(|seed| cache_rejects_write(seed, &[])));
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_name_index_is_checked_against_the_keys() {
    for (bug, action) in [
        ("cmd_name_outlives_key", Action::Send(vec!["DEL a".to_owned()])),
        ("cmd_load_keeps_name_index", Action::Reload(false)),
    ] {
        assert_detects(bug, "databases-apart", |seed, planted| {
            let fill = Action::Send(vec!["MSET a 1 b 2".to_owned()]);
            let steps = steps_of([Action::AwaitHealth, Action::Listen(1000), fill, action.clone()]);
            case_without_faults(seed, Topology::Single, &["name-index yes"], steps, planted)
        });
    }
}

#[test]
fn nothing_is_evicted_from_disk_without_maxdisk() {
    let flags = ["memtable-bytes 65536", "maxmemory-policy allkeys-random"];
    assert_detects("server_evicts_without_maxdisk", "lost-key", |seed, planted| {
        let steps = steps_of([Action::Ballast(70_000), Action::Push(1), Action::Stop(Stop::Terminate, Some(0))]);
        case_without_faults(seed, Topology::Single, &flags, steps, planted)
    });
}

#[test]
#[ignore = "long: run with --ignored"]
fn evictions_from_disk_reach_a_replica_and_survive_a_crash() {
    let flags = ["maxdisk 8mb", "maxmemory-policy allkeys-lru", "compression none", "notify-keyspace-events Ee"];
    let step = |id: u32| {
        let action = match id {
            36 => Action::Stop(Stop::Kill, Some(0)),
            _ => Action::Send((0..16).map(|key| format!("SETRANGE cached{id}.{key} 16000 x")).collect()),
        };
        Step::Client { id, client: 0, op: Op { pause_ms: 30, node: 1, action } }
    };

    for seed in 0..scaled(1, 10) {
        let case = case_without_faults(seed, Topology::Replicas(2), &flags, (0..48).map(step).collect(), &[]);
        let outcome = case.run().outcome;
        assert_eq!(outcome.violation, None);
        assert!(outcome.marks.contains("cmd.evicted") && outcome.marks.contains("lsm.flush_sliced"));
    }
}

/// Forces a full resync on a replica whose disk holds one dataset, then sends it `requests`. Asserts that the trace has
/// the first occurrences of the `expected` texts in order.
fn assert_resync_without_room([limit, policy]: [&str; 2], requests: &[&str], expected: &[&str]) {
    let flags = [limit, policy, "compression none", "repl-backlog-size 16kb"];
    let step = |id: u32| {
        let (node, action) = match id {
            28 => (2, Action::Stop(Stop::Terminate, Some(4000))),
            _ => (1, Action::Send((0..16).map(|key| format!("SETRANGE cached{id}.{key} 16000 x")).collect())),
        };
        Step::Client { id, client: 0, op: Op { pause_ms: 200, node, action } }
    };
    // The commands above are short, so it takes a large value to overflow the backlog.
    let overflow =
        |id| Step::Client { id, client: 0, op: Op { pause_ms: 200, node: 1, action: Action::Ballast(70_000) } };
    let ask = |(id, request): (u32, &&str)| {
        let action = Action::Send(vec![(*request).to_owned()]);
        Step::Client { id, client: 0, op: Op { pause_ms: 15_000, node: 2, action } }
    };
    let steps = (0..29).map(step).chain((29..39).map(overflow)).chain((39..).zip(requests).map(ask)).collect();

    let mut case = case_without_faults(0, Topology::Replicas(2), &flags, steps, &[]);
    case.world.faults.capacity_bytes = Some(12 << 20);
    case.world.record_trace = true;
    let outcome = case.run().outcome;
    assert_eq!(outcome.violation, None);
    let position = |text: &&str| outcome.trace.iter().position(|event| event.note.contains(text)).expect(text);
    assert!(expected.iter().map(position).is_sorted());
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_cache_replica_resyncs_on_a_volume_with_room_for_one_dataset() {
    let expected = ["no space for both datasets", "deleting the old data"];
    assert_resync_without_room(["maxdisk 8mb", "maxmemory-policy allkeys-lru"], &[], &expected);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_replica_that_cannot_evict_keeps_its_data_until_told_otherwise() {
    let requests = ["GETRANGE cached0.0 -1 -1", "CONFIG SET repl-diskless-load flush-before-load"];
    let expected = [
        "no space for both the old and the new dataset",
        ": \"x\"",
        "sends CONFIG SET repl-diskless-load",
        "deleting the old data",
    ];
    assert_resync_without_room(["maxdisk 9mb", "maxmemory-policy noeviction"], &requests, &expected);
}

#[test]
fn readiness_names_maxdisk_when_nothing_can_be_evicted() {
    let flags = ["maxdisk 1100kb", "maxmemory 100mb", "compression none", "http-port 9121"];
    let fill = Action::Send(vec!["SETRANGE large 70000 x".to_owned(), "COMPACT".to_owned()]);
    let steps = steps_of([Action::Ballast(70_000), fill, Action::Stop(Stop::Terminate, Some(0))]);
    let mut case = case_without_faults(0, Topology::Single, &flags, steps, &[]);
    case.world.record_trace = true;

    let outcome = case.run().outcome;
    assert_eq!(outcome.violation, None);
    assert!(outcome.trace.iter().any(|event| event.note.contains("writes are refused by maxdisk")));
}

#[test]
#[cfg(debug_assertions)]
fn a_rejection_needs_a_cause() {
    assert_rounds_detect("cmd_zadd_lacks_replicas", "error-without-cause", SINGLE, "zadd scores 1 a");
}

#[test]
fn a_trial_answers_with_the_hash_of_its_run() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    command.arg("trials").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut trials = command.spawn().unwrap();
    trials.stdin.take().unwrap().write_all(b"engine 3\nengine\n").unwrap();
    let output = trials.wait_with_output().unwrap();

    let hash = fingerprint(Profile::Engine, 3).hash;
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("passed {hash:016x}\n"));
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8(output.stderr).unwrap().contains("such as 'engine 7'"));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_planted_bug_is_reported_with_its_replay_and_its_page() {
    let dir = tempfile::tempdir().unwrap();
    let sim = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
        let output = command.args(arguments.split(' ')).current_dir(dir.path()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let (status, report) = sim("swarm --profile replica --seeds 0..100 --planted server_stream_unsynced --jobs 1");
    assert_eq!(status, Some(1), "{report}");
    assert!(report.contains("replay:  cargo sim run --seed"), "{report}");
    let case = report.lines().find_map(|line| line.trim().strip_prefix("case:")).unwrap().trim();
    let (_, page) = sim(&format!("trace {case} --format html"));
    let violation = Case::read(&dir.path().join(case)).unwrap().violation.unwrap();
    assert!(page.contains("<th>node 2") && page.contains("client 0 sends") && page.contains(&*violation.kind));
}
