//! Removes secrets from the command line that `ps` shows to all users of the machine.
//!
//! Linux reads the command line from process memory, so this module looks up its address range in `/proc/self/stat` and
//! overwrites it through `/proc/self/mem`.

use std::io;
use std::path::Path;

use aidb_env::{Env, OpenMode};

/// Index of `arg_start` in `/proc/self/stat`, counting the fields after the program name. `arg_end` is the next field.
/// See proc_pid_stat(5).
const ARG_START_FIELD: usize = 45;

/// Overwrites the arguments that follow the program name. The new arguments must fit in the original space.
pub(crate) fn show_only(arguments: &[String]) -> io::Result<()> {
    let env = Env::current();
    let disk = env.disk();
    let mut stat = [0; 4096];
    let read = disk.open(Path::new("/proc/self/stat"), OpenMode::Read)?.read_at(&mut stat, 0)?;
    let (start, end) = argv_range(&String::from_utf8_lossy(&stat[..read])).ok_or(io::ErrorKind::Unsupported)?;
    let memory = disk.open(Path::new("/proc/self/mem"), OpenMode::ReadWrite)?;
    let mut line = vec![0; (end - start) as usize];
    memory.read_exact_at(&mut line, start)?;
    let original_len = line.len();
    line.truncate(line.iter().position(|byte| *byte == 0).map_or(0, |end| end + 1));
    line.extend(arguments.join("\0").bytes());
    line.resize(original_len, 0);
    memory.write_at(&line, start)
}

fn argv_range(stat: &str) -> Option<(u64, u64)> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(ARG_START_FIELD);
    let start = fields.next()?.parse().ok()?;
    let end = fields.next()?.parse().ok()?;
    (start < end).then_some((start, end))
}
