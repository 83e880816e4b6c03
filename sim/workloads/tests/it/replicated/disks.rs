//! Corrupt, slow and hung disks: one scenario per repair rule, plus randomized runs that add all other faults.

use super::{Map, current_view, said, seeds};
use aidb::env::{Env, Mutex, OpenMode, read_file, write_file_atomic};
use aidb::replicated::{Cluster, HealthState, NodeHealth, Replicated};
use aidb::{Error, Options, RepairOptions, Result};
use aidb_consensus::cluster::repair_tables_of_node;
use aidb_sim::runtime::disk::{Harm, Spell, cast, delay_syncs, harm_text, harmed_files};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Rate, SimNode, Simulated, Test, roll};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Enough keys to fill several tables and truncate the start of the log.
const KEYS: u64 = 24;
const TABLE: &str = ".sst";

fn value(key: u64) -> Vec<u8> {
    (0..1000).flat_map(|at| roll(key, "", at).to_le_bytes()).collect()
}

pub(super) fn options() -> Options {
    Options { memtable_bytes: 64 << 10, block_cache_bytes: 0, scrub_every: Some(2 * SECOND), ..Options::default() }
}

fn cluster(node: &SimNode) -> Cluster {
    Cluster::over(node.net()).log_bytes(1 << 20).history_bytes(0)
}

fn health(db: &Map) -> Option<NodeHealth> {
    let status = db.status().ok()?;
    status.nodes.into_iter().rfind(|node| node.address == status.own)?.health
}

fn is_healed(node: u8, db: &Map) -> bool {
    harmed_files(node).is_empty() && health(db).is_some_and(|health| health.state.is_ready())
}

/// A three-node cluster controlled by a single thread.
pub(super) struct Fixture {
    env: Env,
    configs: BTreeMap<u8, (Env, Cluster)>,
    options: Options,
    nodes: BTreeMap<u8, Map>,
}

impl Fixture {
    fn open(&mut self, node: u8) -> Result<()> {
        let (env, cluster) = self.configs[&node].clone();
        let db = Replicated::open_in(env, "/db", cluster, self.options.clone())?;
        self.nodes.insert(node, db);
        Ok(())
    }

    /// Opens a node in recovery mode to bootstrap a new cluster. `others` lists extra directories to recover data from.
    fn recover(&mut self, node: u8, others: &[&str]) -> Result<()> {
        let (env, cluster) = self.configs[&node].clone();
        let cluster = others.iter().fold(cluster.recover(), |cluster, other| cluster.recover_with(other));
        self.nodes.insert(node, Replicated::open_in(env, "/db", cluster, self.options.clone())?);
        Ok(())
    }

    /// Moves a stopped node's directory away to simulate losing it.
    fn lose_dir(&self, node: u8) {
        self.configs[&node].0.disk().rename("/db".as_ref(), "/lost".as_ref()).unwrap();
    }

    /// Reopens `nodes` with empty directories and waits until every node has all keys.
    fn replace(&mut self, nodes: [u8; 2]) -> Result<()> {
        for node in nodes {
            self.nodes.remove(&node);
            self.lose_dir(node);
            self.open(node)?;
        }
        self.await_repair()?;
        self.nodes[&nodes[0]].put("key", "value")
    }

    fn wait_until(&self, what: &str, condition: impl Fn() -> bool) {
        assert!(
            (0..400).inspect(|_| self.env.sleep(SECOND / 10)).any(|_| condition()),
            "timed out waiting until {what}: {:?}",
            self.nodes.values().map(health).collect::<Vec<_>>()
        );
    }

    fn has_state(&self, node: u8, state: HealthState) -> bool {
        health(&self.nodes[&node]).is_some_and(|health| health.state == state)
    }

    fn has_leadership(&self, node: u8) -> bool {
        self.nodes[&node].status().is_ok_and(|status| status.is_leader())
    }

    fn harm(&self, node: u8, part: &str, harm: Harm) {
        assert!(
            aidb_sim::runtime::disk::harm(node, part, harm, if part.starts_with('.') { 400 } else { 0 }),
            "node {node} has no {part}"
        );
    }

    /// Waits until all corruption is repaired, then verifies every node's data.
    fn await_repair(&self) -> Result<()> {
        self.wait_until("all nodes are repaired", || self.nodes.iter().all(|(node, db)| is_healed(*node, db)));
        for db in self.nodes.values() {
            assert_keys(db, KEYS)?;
        }
        Ok(())
    }
}

fn assert_keys(db: &Map, count: u64) -> Result<()> {
    let view = current_view(db)?;
    for key in 0..count {
        view.get(key.to_string()).map(|found| assert!(found.as_deref() == Some(&value(key)), "key {key} is lost"))?;
    }
    Ok(())
}

fn assert_keys_on_all<'a>(nodes: impl IntoIterator<Item = &'a Map>) -> Result<()> {
    for db in nodes {
        assert_keys(db, KEYS)?;
    }
    Ok(())
}

/// A test body. It receives a populated cluster and the node numbers, with the leader first.
pub(super) type Scenario = fn(&mut Fixture, [u8; 3]) -> Result<()>;

pub(super) fn run_scenario_with(
    test: Test,
    options: Options,
    scenario: impl Fn(&mut Fixture, [u8; 3]) -> Result<()> + 'static,
) {
    let test = test.faults(|_| FaultConfig { capacity_bytes: Some(8 << 20), ..FaultConfig::default() });
    let record_config = |node: &SimNode, clusters: &RefCell<BTreeMap<u8, Cluster>>| {
        clusters.borrow_mut().insert(node.number(), cluster(node));
        Ok(())
    };
    test.shrink_runs(0).nodes(3).run(record_config, move |disks, clusters| {
        let configs = (1..).zip(disks.iter().cloned().zip(clusters.take().into_values())).collect();
        let mut fixture = Fixture { env: Env::default(), configs, options: options.clone(), nodes: BTreeMap::new() };
        for node in 1..=3 {
            fixture.open(node)?;
        }
        for key in 0..KEYS {
            fixture.nodes[&1].put(key.to_string(), value(key))?;
        }
        fixture.env.sleep(2 * SECOND);
        let mut order = [1, 2, 3];
        order.sort_by_key(|node| !fixture.has_leadership(*node));
        scenario(&mut fixture, order)
    });
}

fn run_scenario(scenario: Scenario) {
    run_scenario_with(aidb_sim::test(0..scaled(1, 10)), options(), scenario);
}

fn corrupt_leader(fixture: &mut Fixture, [leader, other, _]: [u8; 3]) -> Result<()> {
    fixture.harm(leader, if fixture.options.separated_value_bytes_min.is_some() { ".val" } else { TABLE }, Harm::Flip);
    for key in 0..KEYS {
        assert!(fixture.nodes[&other].get(key.to_string())?.as_deref() == Some(&value(key)), "key {key} is lost");
    }
    fixture.await_repair()
}

#[test]
fn corrupt_leader_table_fails_no_calls() {
    run_scenario_with(aidb_sim::test(0..1), Options { scrub_every: None, ..options() }, corrupt_leader);
}

#[test]
fn corrupt_blob_file_is_repaired() {
    run_scenario_with(
        aidb_sim::test(0..1),
        Options { separated_value_bytes_min: Some(1024), ..options() },
        corrupt_leader,
    );
}

/// Slow syncs keep the resync running during the writes, because it needs many more syncs than a write does.
pub(super) fn two_corrupt_nodes(fixture: &mut Fixture, [leader, first, second]: [u8; 3]) -> Result<()> {
    for (node, harm) in [(first, Harm::Cut), (second, Harm::BadSector)] {
        fixture.harm(node, TABLE, harm);
        delay_syncs(node, SECOND / 5, 9 * SECOND);
    }
    let calls = fixture.nodes[&leader].to_async().with_timeout(SECOND * 4 / 5);
    for _ in 0..25 {
        calls.put("key", "value").wait().expect("a quorum must keep logging");
    }
    fixture.await_repair()
}

#[test]
fn two_corrupt_nodes_keep_logging_during_resync() {
    run_scenario(two_corrupt_nodes);
}

pub(super) fn healthy_node_lags(fixture: &mut Fixture, [leader, other, lagging]: [u8; 3]) -> Result<()> {
    fixture.nodes.remove(&lagging);
    fixture.nodes[&leader].put("last", "write")?;
    fixture.nodes.clear();
    for node in [leader, other] {
        fixture.harm(node, "MANIFEST", Harm::Flip);
    }
    for node in 1..=3 {
        fixture.open(node)?;
    }
    fixture.await_repair()?;
    assert_eq!(fixture.nodes[&lagging].get("last")?.unwrap(), b"write");
    Ok(())
}

#[test]
fn nodes_without_tables_replicate_their_log_tail() {
    run_scenario(healthy_node_lags);
}

#[test]
fn corrupt_nodes_retain_logs_for_lagging_peer() {
    run_scenario_with(with_old_followers(0..scaled(1, 10)), options(), |fixture, [leader, other, lagging]| {
        fixture.nodes.remove(&lagging);
        for key in 0..KEYS {
            fixture.nodes[&leader].put(key.to_string(), value(key))?;
        }
        fixture.env.sleep(3 * SECOND);
        for node in [leader, other] {
            fixture.harm(node, TABLE, Harm::Flip);
        }
        fixture.env.sleep(6 * SECOND);
        fixture.open(lagging)?;
        fixture.await_repair()
    });
}

/// Both peers of the lagging node spend time as followers before they lose their tables.
pub(super) fn peers_restart_before_corruption(fixture: &mut Fixture, nodes: [u8; 3]) -> Result<()> {
    let [leader, other, lagging] = nodes;
    fixture.nodes.remove(&lagging);
    for key in 0..KEYS {
        fixture.nodes[&leader].put(key.to_string(), value(key))?;
    }

    fixture.nodes.clear();
    fixture.open(leader)?;
    fixture.open(other)?;
    fixture.env.sleep(5 * SECOND);
    healthy_node_lags(fixture, nodes)
}

#[test]
fn followers_retain_entries_for_a_lagging_peer() {
    run_scenario(peers_restart_before_corruption);
}

/// Followers retain nothing for their peers, as in 0.2.0.
fn with_old_followers(seeds: Range<u64>) -> Test {
    aidb_sim::test(seeds).plant("repair_follower_truncates")
}

/// Only the old leader's log reaches back far enough, and the new leader cannot read a snapshot.
fn only_an_empty_node_has_the_log(fixture: &mut Fixture, [leader, other, lagging]: [u8; 3]) -> Result<()> {
    fixture.nodes.remove(&lagging);
    for key in 0..KEYS {
        fixture.nodes[&leader].put(format!("late {key}"), value(key))?;
    }
    fixture.env.sleep(3 * SECOND);
    fixture.nodes.remove(&leader);
    fixture.harm(leader, "MANIFEST", Harm::Flip);
    fixture.harm(other, TABLE, Harm::Flip);
    fixture.open(leader)?;
    fixture.wait_until("the corrupt node leads", || fixture.has_leadership(other));
    fixture.open(lagging)?;
    fixture.await_repair()?;
    assert_eq!(fixture.nodes[&lagging].get(format!("late {}", KEYS - 1))?.unwrap(), value(KEYS - 1));
    Ok(())
}

#[test]
fn a_node_without_tables_sends_its_log_to_a_lagging_peer() {
    run_scenario_with(with_old_followers(0..scaled(1, 10)), options(), only_an_empty_node_has_the_log);
}

pub(super) fn all_nodes_corrupt(fixture: &mut Fixture, nodes: [u8; 3]) -> Result<()> {
    for node in nodes {
        assert!(harm_text(node, &value(1)[4000..4016], 0), "no table contains the key");
    }
    fixture.env.sleep(8 * SECOND);
    assert!(nodes.iter().all(|node| harmed_files(*node).len() == 1), "a corrupt replica was deleted");
    assert!(nodes.iter().all(|node| fixture.has_state(*node, HealthState::Damaged)));
    let errors: Vec<Error> =
        (0..KEYS).filter_map(|key| fixture.nodes[&1].get(key.to_string()).map(Option::unwrap).err()).collect();
    assert!(!errors.is_empty() && errors.len() < 3 && errors[0].to_string().contains(TABLE), "{errors:?}");
    fixture.nodes[&1].put("key", "value")
}

#[test]
fn key_corrupt_on_all_replicas_leaves_other_keys_available() {
    run_scenario(all_nodes_corrupt);
}

#[test]
fn copies_with_damage_in_different_keys_repair_each_other() {
    run_scenario(|fixture, nodes| {
        for node in nodes {
            assert!(aidb_sim::runtime::disk::harm(node, TABLE, Harm::Flip, 250 * u16::from(node)));
        }
        fixture.await_repair()
    });
}

/// Restarts `nodes` with engines that fail to open and are quarantined, then undoes the corruption as if it had been
/// transient.
fn quarantine_then_undo_corruption(fixture: &mut Fixture, nodes: &[u8]) -> Result<()> {
    let flip = |fixture: &Fixture, node: &u8, path: &str| {
        let file = fixture.configs[node].0.disk().open(path.as_ref(), OpenMode::ReadWrite).unwrap();
        let mut byte = [0];
        file.read_at(&mut byte, 0).and_then(|_| file.write_at(&[byte[0] ^ 1], 0)).unwrap();
    };
    fixture.nodes.clear();
    for node in nodes {
        flip(fixture, node, "/db/node/CURRENT");
    }

    for node in 1..=3 {
        fixture.open(node)?;
    }

    fixture.env.sleep(3 * SECOND);
    for node in nodes {
        flip(fixture, node, "/db/node/damaged/1/CURRENT");
    }
    fixture.await_repair()
}

pub(super) fn all_nodes_quarantined(fixture: &mut Fixture, nodes: [u8; 3]) -> Result<()> {
    quarantine_then_undo_corruption(fixture, &nodes)
}

#[test]
fn quarantined_tables_are_restored() {
    run_scenario(all_nodes_quarantined);
}

/// Runs a manual repair and returns whether it lost entries.
fn repair_manually(fixture: &Fixture, node: u8, dir: &str) -> Result<bool> {
    let report = repair_tables_of_node(&fixture.configs[&node].0, dir.as_ref(), RepairOptions::default())?;
    Ok(report.loses_entries())
}

/// Every engine fails to open, and the first one that the operator repairs also has a corrupt table.
pub(super) fn all_need_manual_repair(fixture: &mut Fixture, nodes @ [lossy, intact, _]: [u8; 3]) -> Result<()> {
    fixture.nodes.clear();
    fixture.harm(lossy, TABLE, Harm::Flip);
    for node in nodes {
        fixture.harm(node, "MANIFEST", Harm::Flip);
        fixture.open(node)?;
    }

    fixture.wait_until("all nodes suggest a manual repair", || {
        fixture.nodes.values().all(|db| health(db).is_some_and(|health| health.cause.contains("aidb repair")))
    });

    assert!(repair_manually(fixture, lossy, "/db/node/damaged/1")?);
    fixture.env.sleep(20 * SECOND);
    assert!(fixture.nodes[&intact].put("key", "value").is_err(), "a node served incomplete tables");

    assert!(!repair_manually(fixture, intact, "/db/node/damaged/1")?);
    fixture.wait_until("a write succeeds", || fixture.nodes[&intact].put("key", "value").is_ok());
    for db in fixture.nodes.values() {
        assert_keys(db, KEYS)?;
    }
    Ok(())
}

#[test]
fn manually_repaired_tables_are_restored_only_if_complete() {
    run_scenario(all_need_manual_repair);
}

#[test]
fn a_node_resyncs_if_a_manual_repair_loses_entries() {
    run_scenario(|fixture, [leader, ..]| {
        fixture.nodes.clear();
        fixture.harm(leader, TABLE, Harm::Flip);
        assert!(repair_manually(fixture, leader, "/db/node")?);
        for node in 1..=3 {
            fixture.open(node)?;
        }
        fixture.wait_until("the node has resynced", || fixture.has_state(leader, HealthState::Healthy));
        assert_keys_on_all(fixture.nodes.values())
    });
}

#[test]
fn recoveries_at_several_nodes_say_how_to_undo_them() {
    run_scenario(|fixture, nodes| {
        fixture.nodes.clear();
        for node in nodes {
            fixture.recover(node, &[])?;
        }
        fixture.env.sleep(5 * SECOND);

        let errors: Vec<String> =
            fixture.nodes.values().map(|db| db.put("key", "value").unwrap_err().to_string()).collect();
        assert!(errors.iter().any(|error| error.contains("node.former")), "{errors:?}");
        Ok(())
    });
}

/// The third node has missed entries that are no longer in any log, so it cannot act as a repair source.
pub(super) fn only_peer_is_behind(fixture: &mut Fixture, [leader, other, behind]: [u8; 3]) -> Result<()> {
    fixture.nodes.remove(&behind);
    for round in 0..8 {
        for key in 0..KEYS {
            fixture.nodes[&leader].put(format!("{round}.{key}"), value(key))?;
        }
    }
    fixture.env.sleep(3 * SECOND);
    quarantine_then_undo_corruption(fixture, &[leader, other])
}

#[test]
#[ignore = "long: run with --ignored"]
fn lagging_node_is_not_a_repair_source() {
    run_scenario(only_peer_is_behind);
}

#[test]
fn recovers_from_read_errors_on_all_nodes() {
    run_scenario(|fixture, nodes| {
        for node in nodes {
            cast(node, Spell::ReadsFail, 5 * SECOND);
        }
        fixture.env.sleep(5 * SECOND);
        fixture.await_repair()
    });
}

#[test]
fn leader_with_hung_reads_steps_down() {
    run_scenario(|fixture, [leader, other, _]| {
        cast(leader, Spell::ReadsHang, 12 * SECOND);
        fixture.env.sleep(9 * SECOND);
        assert!(fixture.has_state(leader, HealthState::Stalled) && !fixture.has_leadership(leader));
        assert_keys(&fixture.nodes[&other], KEYS)?;
        fixture.await_repair()
    });
}

#[test]
fn one_survivor_bootstraps_a_new_cluster() {
    run_scenario(|fixture, [survivor, first, second]| {
        fixture.nodes.clear();
        fixture.recover(survivor, &[])?;
        fixture.replace([first, second])
    });
}

pub(super) fn old_majority_returns(fixture: &mut Fixture, [survivor, first, second]: [u8; 3]) -> Result<()> {
    fixture.nodes.clear();
    fixture.recover(survivor, &[])?;
    for node in [first, second] {
        fixture.open(node)?;
    }

    for node in [first, second] {
        assert!(fixture.nodes[&node].put("late", "write").is_err(), "the old cluster acknowledged a write");
    }

    // The old nodes must stay fenced even while the new cluster is down.
    fixture.nodes.clear();
    for node in [first, second] {
        let message = fixture.open(node).unwrap_err().to_string();
        assert!(message.contains("before a recovery") && message.contains("RIVAL"), "{message}");
    }
    fixture.open(survivor)?;
    fixture.replace([first, second])
}

#[test]
fn old_majority_is_fenced_after_recovery() {
    run_scenario(old_majority_returns);
}

#[test]
fn waiting_empty_nodes_join_recovered_cluster() {
    run_scenario(|fixture, [survivor, first, second]| {
        let opened = Arc::new(Mutex::new(BTreeMap::new()));
        fixture.nodes.retain(|node, _| *node == survivor);
        for node in [first, second] {
            fixture.lose_dir(node);
            let (env, cluster) = fixture.configs[&node].clone();
            let opened = opened.clone();
            let open = move || {
                let db = Replicated::open_in(env, "/db", cluster, options()).unwrap();
                opened.lock().insert(node, db);
            };
            fixture.configs[&node].0.spawn("open", open).unwrap();
        }

        fixture.env.sleep(5 * SECOND);
        assert!(opened.lock().is_empty(), "a node was admitted without a quorum");

        fixture.nodes.clear();
        fixture.recover(survivor, &[])?;
        fixture.wait_until("both have opened", || opened.lock().len() == 2);
        fixture.nodes.append(&mut opened.lock());
        fixture.await_repair()
    });
}

fn copy_dir(from: &Env, from_dir: &Path, to: &Env, to_dir: &Path) {
    to.disk().create_dir_all(to_dir).unwrap();
    for entry in from.disk().list(from_dir).unwrap() {
        let source = from_dir.join(&entry.name);
        let target = to_dir.join(&entry.name);
        if entry.is_dir {
            copy_dir(from, &source, to, &target);
        } else if entry.name != "LOCK" {
            write_file_atomic(to.disk(), &target, &read_file(from.disk(), &source).unwrap()).unwrap();
        }
    }
}

#[test]
fn a_further_directory_fills_the_damage_of_the_survivor() {
    run_scenario_with(aidb_sim::test(0..scaled(3, 10)), options(), |fixture, [survivor, first, second]| {
        fixture.nodes.clear();
        fixture.harm(survivor, TABLE, Harm::Flip);
        let message = fixture.recover(survivor, &[]).unwrap_err().to_string();
        assert!(message.contains(TABLE) && message.contains("Cluster::recover_with"), "{message}");

        // The extra directory must be used even if a manual repair has hidden the gaps in the survivor's tables.
        if fixture.env.below(2) == 0 {
            assert!(repair_manually(fixture, survivor, "/db/node")?);
        }
        copy_dir(&fixture.configs[&first].0, "/db".as_ref(), &fixture.configs[&survivor].0, "/other".as_ref());
        fixture.recover(survivor, &["/other"])?;
        for node in [first, second] {
            fixture.lose_dir(node);
            fixture.open(node)?;
        }
        fixture.wait_until("a write succeeds", || fixture.nodes[&first].put("key", "value").is_ok());
        assert_keys_on_all(fixture.nodes.values())
    });
}

/// The errors stop within the grace period, so they must not trigger a resync.
pub(super) fn transient_read_errors(fixture: &mut Fixture, [_, node, _]: [u8; 3]) -> Result<()> {
    let tables = |fixture: &Fixture| {
        let files = fixture.configs[&node].0.disk().list("/db/node".as_ref()).unwrap();
        files
            .into_iter()
            .map(|file| file.name)
            .filter(|name| name.to_string_lossy().ends_with(TABLE))
            .collect::<Vec<_>>()
    };
    // An idle engine compacts its tables once, which would look like a resync.
    fixture.env.sleep(10 * SECOND);
    let before = tables(fixture);

    cast(node, Spell::ReadsFail, SECOND / 10);
    assert!(fixture.nodes[&node].local().get("0").is_err());
    fixture.env.sleep(5 * SECOND);
    assert_eq!(tables(fixture), before, "intact tables were replaced");
    fixture.await_repair()
}

#[test]
fn transient_read_errors_start_no_resync() {
    run_scenario(transient_read_errors);
}

#[test]
fn a_node_that_fails_to_open_resyncs() {
    run_scenario(|fixture, [leader, first, second]| {
        for (node, part) in [(first, "CURRENT"), (second, "NODES"), (leader, "raft/*.log")] {
            fixture.nodes.remove(&node);
            fixture.harm(node, part, Harm::Flip);
            fixture.open(node)?;
            fixture.await_repair()?;
        }
        Ok(())
    });
}

#[test]
fn a_lost_directory_stays_without_a_majority() {
    run_scenario(|fixture, [node, ..]| {
        fixture.nodes.clear();
        fixture.harm(node, "NODES", Harm::Cut);
        assert!(fixture.open(node).unwrap_err().to_string().contains("NODES is damaged, and this node cannot rejoin"));
        assert_eq!(harmed_files(node), ["/db/node/NODES"]);
        Ok(())
    });
}

#[test]
fn corrupt_data_is_deleted_for_space_only_with_a_healthy_majority() {
    run_scenario(|fixture, [_, node, other]| {
        let disk = fixture.configs[&node].0.disk();
        let free = disk.free_space("/db".as_ref()).unwrap();
        disk.open("/ballast".as_ref(), OpenMode::CreateNew).and_then(|file| file.truncate(free - (120 << 10))).unwrap();
        fixture.nodes.remove(&other);
        fixture.harm(node, TABLE, Harm::Flip);
        fixture.wait_until("the resync fails", || {
            health(&fixture.nodes[&node]).is_some_and(|health| health.cause.contains("lacks space"))
        });
        fixture.env.sleep(2 * SECOND);
        assert_eq!(harmed_files(node).len(), 1);
        fixture.open(other)?;
        fixture.await_repair()
    });
}

#[test]
fn repeated_corruption_marks_disk_as_failing() {
    run_scenario(|fixture, [_, node, _]| {
        for is_failing in [false, true] {
            fixture.harm(node, TABLE, Harm::Flip);
            fixture.await_repair()?;
            assert_eq!(health(&fixture.nodes[&node]).unwrap().is_failing, is_failing);
        }
        Ok(())
    });
}

#[test]
fn a_view_keeps_its_errors_through_a_repair() {
    run_scenario(|fixture, [_, node, _]| {
        let view = fixture.nodes[&node].local();
        fixture.harm(node, TABLE, Harm::Flip);
        fixture.env.sleep(5 * SECOND);
        assert_keys(&fixture.nodes[&node], KEYS)?;
        let errors: Vec<Error> =
            (0..KEYS).filter_map(|key| view.get(key.to_string()).map(Option::unwrap).err()).collect();
        assert!(errors[0].is_retryable());
        drop(view);
        fixture.await_repair()
    });
}

#[test]
fn scrub_drops_corrupt_log_segment() {
    run_scenario_with(
        aidb_sim::test(0..1),
        Options { memtable_bytes: 8 << 20, ..options() },
        |fixture, [leader, ..]| {
            assert!(aidb_sim::runtime::disk::harm(leader, "raft/00000000000000000002", Harm::Flip, 400));
            fixture.wait_until("the segment is dropped", || {
                harmed_files(leader).iter().all(|path| !path.ends_with("2.log"))
            });
            fixture.nodes.remove(&leader);
            fixture.open(leader)?;
            assert_keys(&fixture.nodes[&leader], KEYS)
        },
    );
}

fn slow_and_hanging(fixture: &mut Fixture, [leader, other, _]: [u8; 3]) -> Result<()> {
    let writes = || fixture.nodes[&other].put("key", "value").is_ok();
    delay_syncs(leader, SECOND / 4, 1000 * SECOND);
    fixture.wait_until("the slow leader steps down", || {
        writes() && fixture.has_state(leader, HealthState::Slow) && !fixture.has_leadership(leader)
    });
    delay_syncs(leader, 5 * SECOND, 5 * SECOND);
    fixture.wait_until("others see the stall", || {
        writes() && fixture.nodes[&other].status().is_ok_and(|status| status.to_string().contains("stalled"))
    });
    Ok(())
}

#[test]
fn slow_leader_steps_down_and_peers_report_stall() {
    run_scenario(slow_and_hanging);
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_scenarios_find_a_dropped_table_and_a_missing_relay() {
    // Try several seeds, because in some the scrub clears the corruption marker before the resync finishes.
    let test = aidb_sim::test(0..8).plant("repair_drops_table_early");
    let report = said(|| run_scenario_with(test, options(), all_nodes_corrupt));
    assert!(report.contains("a corrupt replica was deleted"), "{report}");

    let without_relay = || with_old_followers(0..8).plant("repair_keeps_last_entries");
    let report = said(|| run_scenario_with(without_relay(), options(), only_an_empty_node_has_the_log));
    assert!(report.contains("all nodes are repaired"), "{report}");
}

#[derive(Default)]
struct RunState {
    clusters: RefCell<BTreeMap<u8, Cluster>>,
    acknowledged: Cell<u64>,
    /// The nodes that have had a fault injected, at most two.
    faulty_nodes: RefCell<Vec<u8>>,
}

/// The faults that a node injects into its own disk.
#[derive(Clone, Copy)]
enum DiskFault {
    SlowSyncs,
    CorruptManifest,
    CorruptTable,
}

/// Each fault is repeated according to its weight.
const DISK_FAULTS: [DiskFault; 6] = {
    use DiskFault::{CorruptManifest, CorruptTable, SlowSyncs};
    [SlowSyncs, CorruptManifest, CorruptTable, CorruptTable, CorruptTable, CorruptTable]
};

fn write_and_inject_faults(node: &SimNode, run_state: &RunState) -> Result<()> {
    let env = node.env();
    let number = node.number();
    run_state.clusters.borrow_mut().insert(number, cluster(node));
    let db = Replicated::open_in(env.clone(), "/db", cluster(node), options())?;
    while run_state.acknowledged.get() < KEYS || !is_healed(number, &db) {
        let next = run_state.acknowledged.get();
        let harm = [Harm::Flip, Harm::Cut, Harm::BadSector][env.below(3) as usize];
        if next < KEYS && db.put(next.to_string(), value(next)).is_ok() {
            run_state.acknowledged.set(run_state.acknowledged.get().max(next + 1));
        }

        let key = env.below(next + 1);
        if let Ok(found) = db.get(key.to_string()) {
            assert!(key == next || found.as_deref() == Some(&value(key)), "key {key} is lost");
        }

        if next > KEYS / 2
            && run_state.faulty_nodes.borrow().len() < 2
            && !run_state.faulty_nodes.borrow().contains(&number)
        {
            run_state.faulty_nodes.borrow_mut().push(number);
            match DISK_FAULTS[env.below(DISK_FAULTS.len() as u64) as usize] {
                DiskFault::SlowSyncs => {
                    delay_syncs(number, [SECOND / 3, 6 * SECOND][env.below(2) as usize], 6 * SECOND)
                }
                DiskFault::CorruptManifest if aidb_sim::runtime::disk::harm(number, "MANIFEST", harm, 0) => {
                    return Err(Error::not_found("it restarts"));
                }
                DiskFault::CorruptManifest | DiskFault::CorruptTable => {
                    aidb_sim::runtime::disk::harm(number, TABLE, harm, env.below(1000) as u16);
                }
            }
        }

        let status = db.status();
        env.tell(|| format!("sees {:?}", status.map(|status| status.to_string())));
        env.sleep(SECOND / 3);
    }
    node.done();
    Ok(())
}

#[test]
#[ignore = "long: run with --ignored"]
fn disks_heal_beside_crashes_and_partitions() {
    aidb_sim::test(seeds(0..scaled(2, 300))).shrink_runs(0).nodes(3).run(
        write_and_inject_faults,
        |disks, run_state| {
            let open = |(env, cluster): (&Env, Cluster)| Replicated::open_in(env.clone(), "/db", cluster, options());
            let nodes: Vec<Map> =
                disks.iter().zip(run_state.clusters.take().into_values()).map(open).collect::<Result<_>>()?;
            assert_keys_on_all(&nodes)
        },
    );
}

#[derive(Default)]
struct IdleRepair {
    written: Cell<u64>,
    is_harmed: Cell<bool>,
}

/// Node 3 gets a corrupt table after node 1 has made the last write.
fn repair_while_idle(node: &SimNode, progress: &IdleRepair) -> Result<()> {
    let env = node.env();
    let number = node.number();
    let db = Replicated::open_in(env.clone(), "/db", cluster(node), options())?;
    while !progress.is_harmed.get() || !is_healed(number, &db) {
        let key = progress.written.get();
        if number == 1 && key < KEYS && db.put(key.to_string(), value(key)).is_ok() {
            progress.written.set(key + 1);
            continue;
        }

        if number == 3 && key == KEYS && !progress.is_harmed.get() {
            progress.is_harmed.set(aidb_sim::runtime::disk::harm(number, TABLE, Harm::Flip, 400));
        }
        env.sleep(SECOND / 3);
    }
    node.done();
    Ok(())
}

/// A failed sync can poison the engine, and an idle node has no write that would report it.
#[test]
#[ignore = "long: run with --ignored"]
fn a_repair_outlasts_failed_syncs_on_an_idle_cluster() {
    let failed_syncs = |_| FaultConfig { sync_fail: Rate::one_in(50), ..FaultConfig::default() };
    let test = aidb_sim::test(0..scaled(12, 100)).faults(failed_syncs).shrink_runs(0);
    test.nodes(3).run(repair_while_idle, |disks, _| {
        let view = aidb_sim::map_with(disks, "/db", options())?;
        for key in 0..KEYS {
            assert!(view.get(key.to_string())?.as_deref() == Some(&value(key)), "key {key} is lost");
        }
        Ok(())
    });
}
