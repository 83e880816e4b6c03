//! `aikv`: the Redis-compatible server on AiDb. It reads the command line, starts the server, and turns a failure into
//! exit code 1.

mod commit;
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod jemalloc;
#[cfg(target_os = "linux")]
mod lua_strings;
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod realloc;
mod title;

use aidb_env::Env;
use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

use aikv as server;
use aikv::flags::{Invocation, parse, without_secrets};

fn main() -> ExitCode {
    #[cfg(all(feature = "jemalloc", target_os = "linux"))]
    jemalloc::register();
    server::set_commit(commit::COMMIT);
    let arguments: Result<Vec<String>, _> = std::env::args_os().skip(1).map(OsString::into_string).collect();
    let arguments = match arguments {
        Ok(arguments) => arguments,
        Err(argument) => return report_failure(&format!("the argument {argument:?} is not UTF-8 text")),
    };
    let variables: Vec<_> = std::env::vars_os().collect();
    let redacted = without_secrets(&arguments);

    if redacted != arguments
        && let Err(error) = title::show_only(&redacted)
    {
        let hint = "move them to a configuration file";
        let _ = writeln!(
            std::io::stderr(),
            "aikv: cannot hide command-line passwords from the process list ({error}): {hint}"
        );
    }

    let outcome = match parse(&Env::current(), &arguments, &variables) {
        Ok(Invocation::Print(text)) => {
            let _ = write!(std::io::stdout(), "{text}");
            return ExitCode::SUCCESS;
        }
        Ok(Invocation::Run(config)) if server::starts_in_background(&config) => {
            match server::start_in_background(&arguments) {
                Ok(false) => return ExitCode::FAILURE,
                started => started.map(drop),
            }
        }
        Ok(Invocation::Run(config)) => {
            server::restrict_files(&config);
            server::begin_log(&config).and_then(|()| server::run(*config))
        }
        Err(message) => Err(message),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => report_failure(&message),
    }
}

fn report_failure(message: &str) -> ExitCode {
    server::report_failure(message);
    ExitCode::FAILURE
}
