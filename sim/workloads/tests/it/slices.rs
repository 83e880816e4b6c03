//! Runs the `engine` profile's workloads, faults and checkers under a disk limit, which enables sliced compaction.

use aidb_sim::test_scale::scaled;
use aidb_workloads::case::Case;
use aidb_workloads::profile::{Profile, Workload};

fn sliced_case(seed: u64) -> Case {
    let mut case = Profile::Engine.case(seed, &Default::default());
    let Workload::Engine(workload) = &mut case.workload else { unreachable!("the profile generates its own workload") };
    // This is the smallest memtable that allows slices, and low limits shrink them.
    workload.has_disk_limit = true;
    workload.options.memtable_bytes = 32 << 10;
    workload.options.table_bytes = 32 << 10;
    case.world.faults.low_limits = true;
    case
}

#[test]
#[ignore = "long: run with --ignored"]
fn no_seed_violates_anything_under_a_disk_limit() {
    let mut sliced_runs = 0;
    for seed in 0..scaled(40, 1000) {
        let outcome = sliced_case(seed).run().outcome;
        assert_eq!(outcome.violation, None, "seed {seed}");
        sliced_runs += u32::from(outcome.marks.contains("lsm.flush_sliced"));
    }
    assert!(sliced_runs > 0);
}
