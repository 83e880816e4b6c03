//! `aidb manuals`: writes the manual pages and shell completions of both programs, for `dist/build`.

use aikv::parameters::{PARAMETERS, Parameter, SettingKind};
use clap::{Arg, Command};
use clap_complete::Shell;
use std::io;
use std::path::Path;

const SERVER_ABOUT: &str = "aikv is a Redis-compatible server that stores data on disk or in memory, standalone or as a cluster node.

Each flag can also be set in the configuration file or as an environment variable: AIKV_HTTP_PORT for --http-port. Flags override variables, which override the file. \
The service reads /etc/aikv/aikv.toml and /etc/default/aikv. The manual is in /usr/share/doc/aikv, and aidb(1) restores backups.";

/// Generates the `man` and `completions` subdirectories of `dir`.
pub(crate) fn write(cli: Command, dir: &Path) -> io::Result<()> {
    let man = dir.join("man");
    let completions = dir.join("completions");
    std::fs::create_dir_all(&man)?;
    std::fs::create_dir_all(&completions)?;
    for (name, mut command) in [("aidb", cli), ("aikv", server())] {
        clap_mangen::generate_to(command.clone(), &man)?;
        for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
            clap_complete::generate_to(shell, &mut command, name, &completions)?;
        }
    }
    Ok(())
}

/// Builds a clap description of the `aikv` command line, because `aikv` itself does not use clap.
fn server() -> Command {
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).value_name("VALUE").help(help);
    let setting = |parameter: &Parameter| match parameter.kind {
        SettingKind::Flag => flag(parameter.name, parameter.help).value_parser(["yes", "no"]),
        SettingKind::Word(choices) => flag(parameter.name, parameter.help).value_parser(choices.to_vec()),
        _ => flag(parameter.name, parameter.help),
    };
    Command::new("aikv")
        .version(env!("CARGO_PKG_VERSION"))
        .about("a Redis-compatible server on AiDb")
        .long_about(SERVER_ABOUT)
        .arg(flag("config", "settings in TOML, or a redis.conf"))
        .arg(flag("include", "an additional redis.conf"))
        .arg(flag("user", "a user name followed by ACL SETUSER rules"))
        .args(
            PARAMETERS
                .iter()
                .filter(|parameter| !parameter.help.is_empty())
                .map(|parameter| setting(parameter).hide_possible_values(true)),
        )
}
