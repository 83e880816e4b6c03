//! `sim-node`: the `sim` binary plus the profiles that run the server.

fn main() -> std::process::ExitCode {
    aidb_sim_node::simulated::install();
    aidb_workloads::cli::main()
}
