//! `sim`: runs AiDb under simulated crashes and disk faults; see `sim --help`.

fn main() -> std::process::ExitCode {
    aidb_workloads::cli::main()
}
