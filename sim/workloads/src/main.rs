//! `sim`: runs AiDb under simulated crashes and disk faults; see `sim --help`.

use aidb_sim::host::CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator::NEW;

fn main() -> std::process::ExitCode {
    aidb_workloads::program::forward_logs();
    aidb_workloads::cli::main()
}
