//! [`ModuleSettings`]: process-wide settings for Redis module data.
//!
//! **Skipped types.** A snapshot, log or master may contain keys of a type that this server does not support. This
//! aborts the transfer unless the operator has listed the type, in which case its keys and commands are skipped and
//! counted.
//!
//! **Omissions.** Search indexes, other data that modules keep beside the keys, and KeyDB's member TTLs cannot be
//! copied. A replica skips them with a warning, because its master keeps them, but a load from a file can refuse them.
//!
//! **Bloom filter defaults.** Redis replicates `BF.ADD` verbatim, so the parameters of an implicitly created filter
//! appear in neither the stream nor the log. Such filters get the local defaults, and are counted.

use crate::persistence::rdb::module::ModuleId;
use aidb_engine::base::logging;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// A Redis data type that this server does not support.
struct ForeignTypeInfo {
    /// The type name that `TYPE` reports.
    name: &'static str,
    /// The module type ids in RDB files, ignoring the version.
    ids: &'static [ModuleId],
    /// Name prefixes that identify this type's write commands.
    commands: &'static [&'static str],
}

#[rustfmt::skip]
const FOREIGN: [ForeignTypeInfo; 9] = [
    ForeignTypeInfo { name: "TSDB-TYPE", ids: &[ModuleId::new(b"TSDB-TYPE", 0)], commands: &["ts."] },
    ForeignTypeInfo { name: "MBbloomCF", ids: &[ModuleId::new(b"MBbloomCF", 0)], commands: &["cf."] },
    ForeignTypeInfo { name: "TopK-TYPE", ids: &[ModuleId::new(b"TopK-TYPE", 0)], commands: &["topk."] },
    ForeignTypeInfo { name: "CMSk-TYPE", ids: &[ModuleId::new(b"CMSk-TYPE", 0)], commands: &["cms."] },
    ForeignTypeInfo { name: "TDIS-TYPE", ids: &[ModuleId::new(b"TDIS-TYPE", 0)], commands: &["tdigest."] },
    ForeignTypeInfo { name: "vectorset", ids: &[ModuleId::new(b"vectorset", 0)], commands: &["vadd", "vrem", "vsetattr"] },
    ForeignTypeInfo { name: "trietype0", ids: &[ModuleId::new(b"trietype0", 0)], commands: &["ft.sug"] },
    ForeignTypeInfo { name: "graphdata", ids: &[ModuleId::new(b"graphdata", 0), ModuleId::new(b"graphmeta", 0)], commands: &["graph."] },
    ForeignTypeInfo { name: "array", ids: &[ModuleId::ARRAY], commands: &["arset", "armset", "arinsert", "arring", "arseek", "ardel"] },
];

/// An unsupported type that can be skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command) struct ForeignType(usize);

impl ForeignType {
    fn all() -> impl Iterator<Item = ForeignType> {
        (0..FOREIGN.len()).map(ForeignType)
    }

    /// Looks up a type by its RDB module id.
    pub(in crate::command) fn of_id(id: ModuleId) -> Option<ForeignType> {
        FOREIGN.iter().position(|foreign| foreign.ids.contains(&id.without_version())).map(ForeignType)
    }

    /// Finds the type that a command writes.
    pub(in crate::command) fn of_command(name: &[u8]) -> Option<ForeignType> {
        let has_prefix =
            |prefix: &&str| name.get(..prefix.len()).is_some_and(|head| head.eq_ignore_ascii_case(prefix.as_bytes()));
        FOREIGN.iter().position(|foreign| foreign.commands.iter().any(has_prefix)).map(ForeignType)
    }

    pub(in crate::command) fn name(self) -> &'static str {
        FOREIGN[self.0].name
    }

    /// Returns the remedy to suggest in an error about this type.
    pub(in crate::command) fn advice(self) -> String {
        format!("`leave-out-types {}` copies all other keys", self.name())
    }
}

/// A set of unsupported types, written as names separated by spaces or commas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForeignTypes(u32);

impl ForeignTypes {
    fn has(self, foreign: ForeignType) -> bool {
        self.0 & (1 << foreign.0) != 0
    }
}

impl FromStr for ForeignTypes {
    type Err = String;

    fn from_str(text: &str) -> Result<ForeignTypes, String> {
        let mut types = ForeignTypes::default();
        for name in text.split([' ', ',']).filter(|name| !name.is_empty()) {
            let Some(foreign) = ForeignType::all().find(|foreign| foreign.name().eq_ignore_ascii_case(name)) else {
                return Err(format!(
                    "'{name}' is not one of the types that can be left out: {}",
                    ForeignTypes(u32::MAX)
                ));
            };
            types.0 |= 1 << foreign.0;
        }
        Ok(types)
    }
}

impl fmt::Display for ForeignTypes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = ForeignType::all().filter(|foreign| self.has(*foreign)).map(ForeignType::name).collect();
        f.write_str(&names.join(" "))
    }
}

/// How much data of one type has been skipped since the process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeftOut {
    /// The type name.
    pub name: &'static str,
    /// The number of keys skipped in snapshots and payloads.
    pub keys: u64,
    /// The number of commands skipped in logs and streams. These may have created additional keys.
    pub commands: u64,
}

/// Default parameters for an implicitly created Bloom filter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BloomDefaults {
    /// The false positive rate, between 0 and 1.
    pub error_rate: f64,
    /// The capacity of the first layer, in items.
    pub capacity: u64,
    /// The capacity growth factor between layers; 0 for a non-scaling filter.
    pub expansion: u32,
}

impl BloomDefaults {
    /// The Redis defaults.
    pub const USUAL: BloomDefaults = BloomDefaults { error_rate: 0.01, capacity: 100, expansion: 2 };
}

/// Process-wide settings and counters for skipped module types and Bloom filter defaults.
#[derive(Debug)]
pub struct ModuleSettings {
    left_out: AtomicU32,
    keys: [AtomicU64; FOREIGN.len()],
    commands: [AtomicU64; FOREIGN.len()],
    index_commands: AtomicU64,
    refuses_omissions: AtomicBool,
    error_rate_bits: AtomicU64,
    capacity: AtomicU64,
    expansion: AtomicU32,
    guessed_filters: AtomicU64,
}

impl Default for ModuleSettings {
    fn default() -> ModuleSettings {
        ModuleSettings::new()
    }
}

impl ModuleSettings {
    pub(in crate::command) const fn new() -> ModuleSettings {
        ModuleSettings {
            left_out: AtomicU32::new(0),
            keys: [const { AtomicU64::new(0) }; _],
            commands: [const { AtomicU64::new(0) }; _],
            index_commands: AtomicU64::new(0),
            refuses_omissions: AtomicBool::new(false),
            error_rate_bits: AtomicU64::new(BloomDefaults::USUAL.error_rate.to_bits()),
            capacity: AtomicU64::new(BloomDefaults::USUAL.capacity),
            expansion: AtomicU32::new(BloomDefaults::USUAL.expansion),
            guessed_filters: AtomicU64::new(0),
        }
    }

    /// Sets the types to skip.
    pub fn leave_out(&self, types: ForeignTypes) {
        self.left_out.store(types.0, Relaxed);
    }

    /// Makes a load fail if it would skip anything but the types that are [left out](Self::leave_out).
    pub fn refuse_omissions(&self, refuses: bool) {
        self.refuses_omissions.store(refuses, Relaxed);
    }

    /// Checks that a load may skip `what`.
    pub(in crate::command) fn check_omission(&self, what: impl fmt::Display) -> Result<(), String> {
        if !self.refuses_omissions.load(Relaxed) {
            return Ok(());
        }
        Err(format!(
            "{what} cannot be loaded; to load the rest, pass --allow-incomplete to `aidb import`, or `--confirm \
             incomplete-load` to aikv"
        ))
    }

    pub(in crate::command) fn leaves_out(&self, foreign: ForeignType) -> bool {
        ForeignTypes(self.left_out.load(Relaxed)).has(foreign)
    }

    pub(in crate::command) fn leaves_out_any(&self) -> bool {
        self.left_out.load(Relaxed) != 0
    }

    pub(in crate::command) fn count_left_out(&self, foreign: ForeignType, keys: u64) {
        self.keys[foreign.0].fetch_add(keys, Relaxed);
    }

    /// Lists the types for which any data has been skipped.
    pub fn left_out(&self) -> impl Iterator<Item = LeftOut> {
        let counts = ForeignType::all().map(|foreign| LeftOut {
            name: foreign.name(),
            keys: self.keys[foreign.0].load(Relaxed),
            commands: self.commands[foreign.0].load(Relaxed),
        });
        counts.filter(|counts| counts.keys + counts.commands > 0)
    }

    /// Returns the number of skipped commands that define search indexes.
    pub fn index_commands(&self) -> u64 {
        self.index_commands.load(Relaxed)
    }

    /// Decides whether to skip an unknown command from a master or log, and counts it if so.
    ///
    /// # Errors
    /// Fails if the command writes a skippable type that is not configured to be skipped.
    pub(in crate::command) fn skips(&self, args: &[&[u8]]) -> Result<bool, String> {
        let name = args[0].escape_ascii();
        if only_defines_index(args) {
            self.check_omission(format_args!("'{name}' defines a search index, which"))?;
            self.index_commands.fetch_add(1, Relaxed);
            logging::warn!(command = %name, "skipping command: this server has no search indexes");
            return Ok(true);
        }

        let Some(foreign) = ForeignType::of_command(args[0]) else { return Ok(false) };
        if !self.leaves_out(foreign) {
            return Err(format!("unknown command '{name}', of a type that this server lacks; {}", foreign.advice()));
        }

        if self.commands[foreign.0].fetch_add(1, Relaxed) == 0 {
            logging::warn!(
                command = %name,
                data_type = %foreign.name(),
                "commands for this type are left out; INFO counts them"
            );
        }
        Ok(true)
    }

    /// Sets the default parameters for new Bloom filters.
    pub fn set_bloom_defaults(&self, defaults: BloomDefaults) {
        self.error_rate_bits.store(defaults.error_rate.to_bits(), Relaxed);
        self.capacity.store(defaults.capacity, Relaxed);
        self.expansion.store(defaults.expansion, Relaxed);
    }

    pub(in crate::command) fn bloom_defaults(&self) -> BloomDefaults {
        BloomDefaults {
            error_rate: f64::from_bits(self.error_rate_bits.load(Relaxed)),
            capacity: self.capacity.load(Relaxed),
            expansion: self.expansion.load(Relaxed),
        }
    }

    /// Counts a Bloom filter that a replayed command created implicitly, so that its original parameters are unknown.
    pub(in crate::command) fn count_guessed_filter(&self) {
        if self.guessed_filters.fetch_add(1, Relaxed) == 0 {
            let BloomDefaults { error_rate, capacity, expansion } = self.bloom_defaults();
            logging::warn!(
                bf_error_rate = %error_rate,
                bf_initial_size = %capacity,
                bf_expansion_factor = %expansion,
                "the master or log creates Bloom filters with unknown defaults, so local settings apply; if they \
                 differ, set bf-error-rate, bf-initial-size and bf-expansion-factor to match and resync"
            );
        }
    }

    /// Returns how many Bloom filters were created with the local defaults instead of their source's.
    pub fn guessed_filters(&self) -> u64 {
        self.guessed_filters.load(Relaxed)
    }
}

/// Returns whether this is a search module command that modifies only indexes, not keys.
fn only_defines_index(args: &[&[u8]]) -> bool {
    let name = args[0].to_ascii_lowercase();
    // Masters send variants of the commands with an underscore before either part of the name.
    let Some(name) = name.strip_prefix(b"_").unwrap_or(&name).strip_prefix(b"ft.") else { return false };
    let has = |option: &[u8]| args.iter().skip(2).any(|arg| arg.eq_ignore_ascii_case(option));
    match name.strip_prefix(b"_").unwrap_or(name) {
        b"create" | b"createifnx" | b"alter" | b"alterifnx" | b"config" => true,
        b"aliasadd" | b"aliasaddifnx" | b"aliasupdate" | b"aliasdel" | b"aliasdelifx" => true,
        b"synupdate" | b"synadd" | b"dictadd" | b"dictdel" => true,
        // These may delete the documents too.
        b"dropindex" | b"dropindexifx" => !has(b"dd") || has(b"_forcekeepdocs"),
        b"drop" | b"dropifx" => has(b"keepdocs") || has(b"_forcekeepdocs"),
        _ => false,
    }
}
