//! Corrupt, slow and hung disks: one scenario per repair rule, plus randomized runs that add all other faults.

use super::{Map, current_view, said, seeds};
use aidb::cluster::repair_tables_of_node;
use aidb::env::{Disk, DiskFile, Env, Mutex, OpenMode, read_file, write_file_atomic};
use aidb::replicated::{Cluster, HealthState, NodeHealth, Replicated};
use aidb::{Error, Options, RepairOptions, Result};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Harm, SimEnv, SimNode, Spell, Test, roll};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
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

fn options() -> Options {
    Options { memtable_bytes: 64 << 10, block_cache_bytes: 0, scrub_every: Some(2 * SECOND), ..Options::default() }
}

fn cluster(node: &SimNode) -> Cluster {
    Cluster::over(node.net()).log_bytes(1 << 20).history_bytes(0)
}

fn health(db: &Map) -> Option<NodeHealth> {
    let status = db.status().ok()?;
    status.nodes.into_iter().rfind(|node| node.address == status.own)?.health
}

fn is_healed(env: &SimEnv, node: u8, db: &Map) -> bool {
    env.harmed_files(node).is_empty() && health(db).is_some_and(|health| health.state.is_ready())
}

/// A three-node cluster controlled by a single thread.
struct Stage {
    env: SimEnv,
    places: BTreeMap<u8, (SimEnv, Cluster)>,
    options: Options,
    nodes: BTreeMap<u8, Map>,
}

impl Stage {
    fn open(&mut self, node: u8) -> Result<()> {
        let (env, cluster) = self.places[&node].clone();
        let db = Replicated::open_in(env, "/db", cluster, self.options.clone())?;
        self.nodes.insert(node, db);
        Ok(())
    }

    /// Opens a node in recovery mode to bootstrap a new cluster. `others` lists extra directories to recover data from.
    fn recover(&mut self, node: u8, others: &[&str]) -> Result<()> {
        let (env, cluster) = self.places[&node].clone();
        let cluster = others.iter().fold(cluster.recover(), |cluster, other| cluster.recover_with(other));
        self.nodes.insert(node, Replicated::open_in(env, "/db", cluster, self.options.clone())?);
        Ok(())
    }

    /// Moves a stopped node's directory away to simulate losing it.
    fn lose_dir(&self, node: u8) {
        self.places[&node].0.disk().rename("/db".as_ref(), "/lost".as_ref()).unwrap();
    }

    /// Reopens `nodes` with empty directories and waits until every node has all keys.
    fn replace(&mut self, nodes: [u8; 2]) -> Result<()> {
        for node in nodes {
            self.nodes.remove(&node);
            self.lose_dir(node);
            self.open(node)?;
        }
        self.heals()?;
        self.nodes[&nodes[0]].put("key", "value")
    }

    fn until(&self, what: &str, holds: impl Fn() -> bool) {
        assert!(
            (0..400).inspect(|_| self.env.sleep(SECOND / 10)).any(|_| holds()),
            "timed out waiting until {what}: {:?}",
            self.nodes.values().map(health).collect::<Vec<_>>()
        );
    }

    fn is(&self, node: u8, state: HealthState) -> bool {
        health(&self.nodes[&node]).is_some_and(|health| health.state == state)
    }

    fn leads(&self, node: u8) -> bool {
        self.nodes[&node].status().is_ok_and(|status| status.is_leader())
    }

    fn harm(&self, node: u8, part: &str, harm: Harm) {
        assert!(
            self.env.harm(node, part, harm, if part.starts_with('.') { 400 } else { 0 }),
            "node {node} has no {part}"
        );
    }

    /// Waits until all corruption is repaired, then verifies every node's data.
    fn heals(&self) -> Result<()> {
        self.until("all nodes are repaired", || self.nodes.iter().all(|(node, db)| is_healed(&self.env, *node, db)));
        for db in self.nodes.values() {
            has_keys(db, KEYS)?;
        }
        Ok(())
    }
}

fn has_keys(db: &Map, count: u64) -> Result<()> {
    let view = current_view(db)?;
    for key in 0..count {
        view.get(key.to_string()).map(|found| assert!(found.as_deref() == Some(&value(key)), "key {key} is lost"))?;
    }
    Ok(())
}

fn all_have_keys<'a>(nodes: impl IntoIterator<Item = &'a Map>) -> Result<()> {
    for db in nodes {
        has_keys(db, KEYS)?;
    }
    Ok(())
}

/// A test body. It receives a populated cluster and the node numbers, with the leader first.
type Story = fn(&mut Stage, [u8; 3]) -> Result<()>;

fn play_with(test: Test, options: Options, story: Story) {
    let test = test.faults(|_| FaultConfig { capacity_bytes: Some(8 << 20), ..FaultConfig::default() });
    let note = |node: &SimNode, clusters: &RefCell<BTreeMap<u8, Cluster>>| {
        clusters.borrow_mut().insert(node.number(), cluster(node));
        Ok(())
    };
    test.shrink_runs(0).nodes(3).run(note, move |disks, clusters| {
        let places = (1..).zip(disks.iter().cloned().zip(clusters.take().into_values())).collect();
        let mut stage = Stage { env: SimEnv::default(), places, options: options.clone(), nodes: BTreeMap::new() };
        for node in 1..=3 {
            stage.open(node)?;
        }
        for key in 0..KEYS {
            stage.nodes[&1].put(key.to_string(), value(key))?;
        }
        stage.env.sleep(2 * SECOND);
        let mut order = [1, 2, 3];
        order.sort_by_key(|node| !stage.leads(*node));
        story(&mut stage, order)
    });
}

fn play(story: Story) {
    play_with(aidb_sim::test(0..scaled(1, 10)), options(), story);
}

fn damaged_leader(stage: &mut Stage, [leader, other, _]: [u8; 3]) -> Result<()> {
    stage.harm(leader, if stage.options.separated_value_bytes_min.is_some() { ".val" } else { TABLE }, Harm::Flip);
    for key in 0..KEYS {
        assert!(stage.nodes[&other].get(key.to_string())?.as_deref() == Some(&value(key)), "key {key} is lost");
    }
    stage.heals()
}

#[test]
fn no_call_fails_at_a_damaged_table_of_the_leader() {
    play_with(aidb_sim::test(0..1), Options { scrub_every: None, ..options() }, damaged_leader);
}

#[test]
fn a_value_file_is_repaired() {
    play_with(aidb_sim::test(0..1), Options { separated_value_bytes_min: Some(1024), ..options() }, damaged_leader);
}

/// Slow syncs keep the resync running during the writes, because it needs many more syncs than a write does.
fn two_damaged(stage: &mut Stage, [leader, first, second]: [u8; 3]) -> Result<()> {
    for (node, harm) in [(first, Harm::Cut), (second, Harm::BadSector)] {
        stage.harm(node, TABLE, harm);
        stage.env.delay_syncs(node, SECOND / 5, 9 * SECOND);
    }
    let calls = stage.nodes[&leader].to_async().with_timeout(SECOND * 4 / 5);
    for _ in 0..25 {
        calls.put("key", "value").wait().expect("a quorum must keep logging");
    }
    stage.heals()
}

#[test]
fn two_corrupt_nodes_keep_logging_during_resync() {
    play(two_damaged);
}

fn healthy_node_lags(stage: &mut Stage, [leader, other, lagging]: [u8; 3]) -> Result<()> {
    stage.nodes.remove(&lagging);
    stage.nodes[&leader].put("last", "write")?;
    stage.nodes.clear();
    for node in [leader, other] {
        stage.harm(node, "MANIFEST", Harm::Flip);
    }
    for node in 1..=3 {
        stage.open(node)?;
    }
    stage.heals()?;
    assert_eq!(stage.nodes[&lagging].get("last")?.unwrap(), b"write");
    Ok(())
}

#[test]
fn nodes_without_tables_pass_their_last_entries_on() {
    play(healthy_node_lags);
}

#[test]
fn damaged_nodes_keep_their_logs_for_a_healthy_one_that_lags() {
    play(|stage, [leader, other, lagging]| {
        stage.nodes.remove(&lagging);
        for key in 0..KEYS {
            stage.nodes[&leader].put(key.to_string(), value(key))?;
        }
        stage.env.sleep(3 * SECOND);
        for node in [leader, other] {
            stage.harm(node, TABLE, Harm::Flip);
        }
        stage.env.sleep(6 * SECOND);
        stage.open(lagging)?;
        stage.heals()
    });
}

fn all_damaged(stage: &mut Stage, nodes: [u8; 3]) -> Result<()> {
    for node in nodes {
        assert!(stage.env.harm_text(node, &value(1)[4000..4016], 0), "no table contains the key");
    }
    stage.env.sleep(8 * SECOND);
    assert!(nodes.iter().all(|node| stage.env.harmed_files(*node).len() == 1), "a corrupt replica was deleted");
    assert!(nodes.iter().all(|node| stage.is(*node, HealthState::Damaged)));
    let errors: Vec<Error> =
        (0..KEYS).filter_map(|key| stage.nodes[&1].get(key.to_string()).map(Option::unwrap).err()).collect();
    assert!(!errors.is_empty() && errors.len() < 3 && errors[0].to_string().contains(TABLE), "{errors:?}");
    stage.nodes[&1].put("key", "value")
}

#[test]
fn when_all_copies_of_a_key_are_damaged_they_stay_and_serve_the_rest() {
    play(all_damaged);
}

#[test]
fn copies_with_damage_in_different_keys_repair_each_other() {
    play(|stage, nodes| {
        for node in nodes {
            assert!(stage.env.harm(node, TABLE, Harm::Flip, 250 * u16::from(node)));
        }
        stage.heals()
    });
}

/// Restarts `nodes` with engines that fail to open and are quarantined, then undoes the corruption as if it had been
/// transient.
fn set_aside_in_vain(stage: &mut Stage, nodes: &[u8]) -> Result<()> {
    let flip = |stage: &Stage, node: &u8, path: &str| {
        let file = stage.places[node].0.disk().open(path.as_ref(), OpenMode::ReadWrite).unwrap();
        let mut byte = [0];
        file.read_at(&mut byte, 0).and_then(|_| file.write_at(&[byte[0] ^ 1], 0)).unwrap();
    };
    stage.nodes.clear();
    for node in nodes {
        flip(stage, node, "/db/node/CURRENT");
    }

    for node in 1..=3 {
        stage.open(node)?;
    }

    stage.env.sleep(3 * SECOND);
    for node in nodes {
        flip(stage, node, "/db/node/damaged/1/CURRENT");
    }
    stage.heals()
}

fn tables_return(stage: &mut Stage, nodes: [u8; 3]) -> Result<()> {
    set_aside_in_vain(stage, &nodes)
}

#[test]
fn quarantined_tables_are_restored() {
    play(tables_return);
}

/// Runs a manual repair and returns whether it lost entries.
fn repair_by_hand(stage: &Stage, node: u8, dir: &str) -> Result<bool> {
    let report = repair_tables_of_node(&stage.places[&node].0, dir.as_ref(), RepairOptions::default())?;
    Ok(report.loses_entries())
}

/// Every engine fails to open, and the first one that the operator repairs also has a corrupt table.
fn all_are_repaired_by_hand(stage: &mut Stage, nodes @ [lossy, whole, _]: [u8; 3]) -> Result<()> {
    stage.nodes.clear();
    stage.harm(lossy, TABLE, Harm::Flip);
    for node in nodes {
        stage.harm(node, "MANIFEST", Harm::Flip);
        stage.open(node)?;
    }

    stage.until("all nodes suggest a manual repair", || {
        stage.nodes.values().all(|db| health(db).is_some_and(|health| health.cause.contains("aidb repair")))
    });

    assert!(repair_by_hand(stage, lossy, "/db/node/damaged/1")?);
    stage.env.sleep(20 * SECOND);
    assert!(stage.nodes[&whole].put("key", "value").is_err(), "a node served incomplete tables");

    assert!(!repair_by_hand(stage, whole, "/db/node/damaged/1")?);
    stage.until("a write succeeds", || stage.nodes[&whole].put("key", "value").is_ok());
    for db in stage.nodes.values() {
        has_keys(db, KEYS)?;
    }
    Ok(())
}

#[test]
fn tables_that_a_repair_by_hand_opens_return_unless_they_lack_entries() {
    play(all_are_repaired_by_hand);
}

#[test]
fn a_node_resyncs_if_a_manual_repair_loses_entries() {
    play(|stage, [leader, ..]| {
        stage.nodes.clear();
        stage.harm(leader, TABLE, Harm::Flip);
        assert!(repair_by_hand(stage, leader, "/db/node")?);
        for node in 1..=3 {
            stage.open(node)?;
        }
        stage.until("the node has resynced", || stage.is(leader, HealthState::Healthy));
        all_have_keys(stage.nodes.values())
    });
}

#[test]
fn recoveries_at_several_nodes_say_how_to_undo_them() {
    play(|stage, nodes| {
        stage.nodes.clear();
        for node in nodes {
            stage.recover(node, &[])?;
        }
        stage.env.sleep(5 * SECOND);

        let errors: Vec<String> =
            stage.nodes.values().map(|db| db.put("key", "value").unwrap_err().to_string()).collect();
        assert!(errors.iter().any(|error| error.contains("node.former")), "{errors:?}");
        Ok(())
    });
}

/// The third node has missed entries that are no longer in any log, so it cannot act as a repair source.
fn only_peer_is_behind(stage: &mut Stage, [leader, other, behind]: [u8; 3]) -> Result<()> {
    stage.nodes.remove(&behind);
    for round in 0..8 {
        for key in 0..KEYS {
            stage.nodes[&leader].put(format!("{round}.{key}"), value(key))?;
        }
    }
    stage.env.sleep(3 * SECOND);
    set_aside_in_vain(stage, &[leader, other])
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_node_that_is_behind_is_no_healthy_peer() {
    play(only_peer_is_behind);
}

#[test]
fn read_errors_at_all_nodes_pass() {
    play(|stage, nodes| {
        for node in nodes {
            stage.env.cast(node, Spell::ReadsFail, 5 * SECOND);
        }
        stage.env.sleep(5 * SECOND);
        stage.heals()
    });
}

#[test]
fn a_leader_whose_reads_hang_hands_over() {
    play(|stage, [leader, other, _]| {
        stage.env.cast(leader, Spell::ReadsHang, 12 * SECOND);
        stage.env.sleep(9 * SECOND);
        assert!(stage.is(leader, HealthState::Stalled) && !stage.leads(leader));
        has_keys(&stage.nodes[&other], KEYS)?;
        stage.heals()
    });
}

#[test]
fn one_survivor_bootstraps_a_new_cluster() {
    play(|stage, [survivor, first, second]| {
        stage.nodes.clear();
        stage.recover(survivor, &[])?;
        stage.replace([first, second])
    });
}

fn former_majority_returns(stage: &mut Stage, [survivor, first, second]: [u8; 3]) -> Result<()> {
    stage.nodes.clear();
    stage.recover(survivor, &[])?;
    for node in [first, second] {
        stage.open(node)?;
    }

    for node in [first, second] {
        assert!(stage.nodes[&node].put("late", "write").is_err(), "the old cluster acknowledged a write");
    }

    // The old nodes must stay fenced even while the new cluster is down.
    stage.nodes.clear();
    for node in [first, second] {
        let refusal = stage.open(node).unwrap_err().to_string();
        assert!(refusal.contains("before a recovery") && refusal.contains("RIVAL"), "{refusal}");
    }
    stage.open(survivor)?;
    stage.replace([first, second])
}

#[test]
fn a_majority_from_before_a_recovery_stops() {
    play(former_majority_returns);
}

#[test]
fn empty_nodes_that_wait_for_a_majority_take_part_in_the_recovery() {
    play(|stage, [survivor, first, second]| {
        let opened = Arc::new(Mutex::<SimEnv, _>::new(BTreeMap::new()));
        stage.nodes.retain(|node, _| *node == survivor);
        for node in [first, second] {
            stage.lose_dir(node);
            let (env, cluster) = stage.places[&node].clone();
            let opened = opened.clone();
            let open = move || {
                let db = Replicated::open_in(env, "/db", cluster, options()).unwrap();
                opened.lock().insert(node, db);
            };
            stage.places[&node].0.spawn("open", open).unwrap();
        }

        stage.env.sleep(5 * SECOND);
        assert!(opened.lock().is_empty(), "a node was admitted without a quorum");

        stage.nodes.clear();
        stage.recover(survivor, &[])?;
        stage.until("both have opened", || opened.lock().len() == 2);
        stage.nodes.append(&mut opened.lock());
        stage.heals()
    });
}

fn copy_dir(from: &SimEnv, from_dir: &Path, to: &SimEnv, to_dir: &Path) {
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
    play_with(aidb_sim::test(0..scaled(3, 10)), options(), |stage, [survivor, first, second]| {
        stage.nodes.clear();
        stage.harm(survivor, TABLE, Harm::Flip);
        let refusal = stage.recover(survivor, &[]).unwrap_err().to_string();
        assert!(refusal.contains(TABLE) && refusal.contains("Cluster::recover_with"), "{refusal}");

        // The extra directory must be used even if a manual repair has hidden the gaps in the survivor's tables.
        if stage.env.below(2) == 0 {
            assert!(repair_by_hand(stage, survivor, "/db/node")?);
        }
        copy_dir(&stage.places[&first].0, "/db".as_ref(), &stage.places[&survivor].0, "/other".as_ref());
        stage.recover(survivor, &["/other"])?;
        for node in [first, second] {
            stage.lose_dir(node);
            stage.open(node)?;
        }
        stage.until("a write succeeds", || stage.nodes[&first].put("key", "value").is_ok());
        all_have_keys(stage.nodes.values())
    });
}

/// The errors stop within the grace period, so they must not trigger a resync.
fn read_errors_of_a_moment(stage: &mut Stage, [_, node, _]: [u8; 3]) -> Result<()> {
    let tables = |stage: &Stage| {
        let files = stage.places[&node].0.disk().list("/db/node".as_ref()).unwrap();
        files
            .into_iter()
            .map(|file| file.name)
            .filter(|name| name.to_string_lossy().ends_with(TABLE))
            .collect::<Vec<_>>()
    };
    let before = tables(stage);

    stage.env.cast(node, Spell::ReadsFail, SECOND / 10);
    assert!(stage.nodes[&node].local().get("0").is_err());
    stage.env.sleep(5 * SECOND);
    assert_eq!(tables(stage), before, "intact tables were replaced");
    stage.heals()
}

#[test]
fn transient_read_errors_start_no_resync() {
    play(read_errors_of_a_moment);
}

#[test]
fn a_node_that_fails_to_open_resyncs() {
    play(|stage, [leader, first, second]| {
        for (node, part) in [(first, "CURRENT"), (second, "NODES"), (leader, "raft/*.log")] {
            stage.nodes.remove(&node);
            stage.harm(node, part, Harm::Flip);
            stage.open(node)?;
            stage.heals()?;
        }
        Ok(())
    });
}

#[test]
fn a_lost_directory_stays_without_a_majority() {
    play(|stage, [node, ..]| {
        stage.nodes.clear();
        stage.harm(node, "NODES", Harm::Cut);
        assert!(stage.open(node).unwrap_err().to_string().contains("NODES is damaged, and this node cannot rejoin"));
        assert_eq!(stage.env.harmed_files(node), ["/db/node/NODES"]);
        Ok(())
    });
}

#[test]
fn corrupt_data_is_deleted_for_space_only_with_a_healthy_majority() {
    play(|stage, [_, node, other]| {
        let disk = stage.places[&node].0.disk();
        let free = disk.free_space("/db".as_ref()).unwrap();
        disk.open("/ballast".as_ref(), OpenMode::CreateNew).and_then(|file| file.truncate(free - (120 << 10))).unwrap();
        stage.nodes.remove(&other);
        stage.harm(node, TABLE, Harm::Flip);
        stage.until("the resync fails", || {
            health(&stage.nodes[&node]).is_some_and(|health| health.cause.contains("lacks space"))
        });
        stage.env.sleep(2 * SECOND);
        assert_eq!(stage.env.harmed_files(node).len(), 1);
        stage.open(other)?;
        stage.heals()
    });
}

#[test]
fn a_disk_that_damages_data_again_is_failing() {
    play(|stage, [_, node, _]| {
        for is_failing in [false, true] {
            stage.harm(node, TABLE, Harm::Flip);
            stage.heals()?;
            assert_eq!(health(&stage.nodes[&node]).unwrap().is_failing, is_failing);
        }
        Ok(())
    });
}

#[test]
fn a_view_keeps_its_errors_through_a_repair() {
    play(|stage, [_, node, _]| {
        let view = stage.nodes[&node].local();
        stage.harm(node, TABLE, Harm::Flip);
        stage.env.sleep(5 * SECOND);
        has_keys(&stage.nodes[&node], KEYS)?;
        let errors: Vec<Error> =
            (0..KEYS).filter_map(|key| view.get(key.to_string()).map(Option::unwrap).err()).collect();
        assert!(errors[0].is_retryable());
        drop(view);
        stage.heals()
    });
}

#[test]
fn the_scrub_drops_a_damaged_segment_of_the_log() {
    play_with(aidb_sim::test(0..1), Options { memtable_bytes: 8 << 20, ..options() }, |stage, [leader, ..]| {
        assert!(stage.env.harm(leader, "raft/00000000000000000002", Harm::Flip, 400));
        stage.until("the segment is dropped", || {
            stage.env.harmed_files(leader).iter().all(|path| !path.ends_with("2.log"))
        });
        stage.nodes.remove(&leader);
        stage.open(leader)?;
        has_keys(&stage.nodes[&leader], KEYS)
    });
}

fn slow_and_hanging(stage: &mut Stage, [leader, other, _]: [u8; 3]) -> Result<()> {
    let writes = || stage.nodes[&other].put("key", "value").is_ok();
    stage.env.delay_syncs(leader, SECOND / 4, 1000 * SECOND);
    stage.until("the slow leader steps down", || writes() && stage.is(leader, HealthState::Slow) && !stage.leads(leader));
    stage.env.delay_syncs(leader, 5 * SECOND, 5 * SECOND);
    stage.until("others see the stall", || {
        writes() && stage.nodes[&other].status().is_ok_and(|status| status.to_string().contains("stalled"))
    });
    Ok(())
}

#[test]
fn a_slow_leader_hands_over_and_a_stall_shows_everywhere() {
    play(slow_and_hanging);
}

#[test]
#[ignore = "long: run with --ignored"]
fn the_scenarios_find_each_planted_bug() {
    for (bug, story, finding) in [
        ("repair_drops_table_early", all_damaged as Story, "a corrupt replica was deleted"),
        ("repair_discards_last_copy", all_damaged, "a corrupt replica was deleted"),
        ("repair_stops_logging", two_damaged, "a quorum must keep logging"),
        ("repair_keeps_last_entries", healthy_node_lags, "all nodes are repaired"),
        ("repair_forgets_set_aside", tables_return, "all nodes are repaired"),
        ("repair_trusts_lossy_tables", all_are_repaired_by_hand, "a node served incomplete tables"),
        ("repair_copies_at_once", read_errors_of_a_moment, "intact tables were replaced"),
        ("recovery_spares_former_nodes", former_majority_returns, "the old cluster acknowledged"),
        ("repair_counts_empty_peer", only_peer_is_behind, "all nodes are repaired"),
    ] {
        // Try several seeds, because in some the scrub clears the corruption marker before the resync finishes.
        let report = said(|| play_with(aidb_sim::test(0..8).plant(bug), options(), story));
        assert!(report.contains(finding), "{bug}: {report}");
    }
}

#[derive(Default)]
struct Ward {
    clusters: RefCell<BTreeMap<u8, Cluster>>,
    acknowledged: Cell<u64>,
    /// The nodes that have had a fault injected, at most two.
    patients: RefCell<Vec<u8>>,
}

/// The faults that a node injects into its own disk.
#[derive(Clone, Copy)]
enum Ailment {
    SlowSyncs,
    DamagedManifest,
    DamagedTable,
}

/// Each fault is repeated according to its weight.
const AILMENTS: [Ailment; 6] = {
    use Ailment::{DamagedManifest, DamagedTable, SlowSyncs};
    [SlowSyncs, DamagedManifest, DamagedTable, DamagedTable, DamagedTable, DamagedTable]
};

fn write_and_ail(node: &SimNode, ward: &Ward) -> Result<()> {
    let env = node.env();
    let number = node.number();
    ward.clusters.borrow_mut().insert(number, cluster(node));
    let db = Replicated::open_in(env.clone(), "/db", cluster(node), options())?;
    while ward.acknowledged.get() < KEYS || !is_healed(&env, number, &db) {
        let next = ward.acknowledged.get();
        let harm = [Harm::Flip, Harm::Cut, Harm::BadSector][env.below(3) as usize];
        if next < KEYS && db.put(next.to_string(), value(next)).is_ok() {
            ward.acknowledged.set(ward.acknowledged.get().max(next + 1));
        }

        let key = env.below(next + 1);
        if let Ok(found) = db.get(key.to_string()) {
            assert!(key == next || found.as_deref() == Some(&value(key)), "key {key} is lost");
        }

        if next > KEYS / 2 && ward.patients.borrow().len() < 2 && !ward.patients.borrow().contains(&number) {
            ward.patients.borrow_mut().push(number);
            match AILMENTS[env.below(AILMENTS.len() as u64) as usize] {
                Ailment::SlowSyncs => {
                    env.delay_syncs(number, [SECOND / 3, 6 * SECOND][env.below(2) as usize], 6 * SECOND)
                }
                Ailment::DamagedManifest if env.harm(number, "MANIFEST", harm, 0) => {
                    return Err(Error::not_found("it restarts"));
                }
                Ailment::DamagedManifest | Ailment::DamagedTable => {
                    env.harm(number, TABLE, harm, env.below(1000) as u16);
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
    aidb_sim::test(seeds(0..scaled(2, 300))).shrink_runs(0).nodes(3).run(write_and_ail, |disks, ward| {
        let open = |(env, cluster): (&SimEnv, Cluster)| Replicated::open_in(env.clone(), "/db", cluster, options());
        let nodes: Vec<Map> = disks.iter().zip(ward.clusters.take().into_values()).map(open).collect::<Result<_>>()?;
        all_have_keys(&nodes)
    });
}
