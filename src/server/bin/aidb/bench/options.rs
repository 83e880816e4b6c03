//! Options for `aidb bench`, and their validation.

use super::workload::Workload;
use aidb_engine::{Compression, Durability, Options as EngineOptions};
use aidb_env::{Env, memory_limit};
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// Shown below the list of options.
pub(crate) const HELP: &str = "\
Workloads (in the given order; each fill starts from an empty database):
  fillseq           writes keys in order
  fillrandom        writes random keys, some more than once
  fillbatch         writes keys in order, in batches of --batch
  fillsync          writes random keys, each synced to the disk; a thousandth of --num, at least 1000
  overwrite         overwrites random keys in the loaded database
  deleterandom      deletes random keys
  readrandom        reads random keys
  readmissing       reads keys that do not exist
  seekrandom        seeks random keys and reads --seek-nexts entries from there
  readseq           scans forwards
  readreverse       scans backwards
  readwhilewriting  reads random keys while one more thread overwrites
  txn               reads and overwrites two random keys in an optimistic transaction, retrying on conflict
  txnlocked         the same in a pessimistic transaction, retrying on deadlock

A fill writes --num keys in total, however many threads share the work; other workloads do --reads operations.
Values are half compressible. Every result is verified; a wrong one ends the run with an error.

Examples:
  aidb bench
  aidb bench fillrandom,readrandom --num 200000 --json
  aidb bench fillseq --dir /mnt/nvme/bench && aidb bench readseq --dir /mnt/nvme/bench";

/// Options of `aidb bench`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    /// Workloads to run, separated by commas or spaces.
    #[arg(value_name = "WORKLOAD", value_delimiter = ',', ignore_case = true)]
    positional: Vec<Workload>,
    /// Workloads to run, given as an option.
    #[arg(long = "workloads", visible_alias = "benchmarks", value_name = "LIST", value_delimiter = ',')]
    listed: Vec<Workload>,
    /// Number of keys.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=4_000_000_000))]
    pub num: u64,
    /// Number of operations per workload, except for fills [default: --num].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub reads: Option<u64>,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=16 << 20))]
    pub value_bytes: u32,
    /// Key size in bytes. A key is its number in decimal.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub key_bytes: u32,
    /// Threads that share the operations of a workload.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub threads: u32,
    /// Entries per batch in fillbatch.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub batch: u32,
    /// Entries read after each seek in seekrandom.
    #[arg(long, default_value_t = 0)]
    pub seek_nexts: u32,
    /// The durability of each write; fillsync always waits for the disk.
    #[arg(long, value_enum, default_value_t = WriteDurability::Os)]
    pub durability: WriteDurability,
    /// Directory to work in, kept afterwards [default: a temporary one, removed afterwards].
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Seed of the random number generator.
    #[arg(long, default_value_t = 42)]
    pub seed: u64,
    /// Block cache size in bytes [default: chosen by the engine].
    #[arg(long)]
    pub cache_bytes: Option<usize>,
    /// Memtable size in bytes [default: chosen by the engine].
    #[arg(long)]
    pub memtable_bytes: Option<usize>,
    /// Compression of table blocks [default: chosen by the engine].
    #[arg(long, value_enum)]
    pub compression: Option<BlockCompression>,
    /// Bloom filter bits per key; 0 for none [default: chosen by the engine].
    #[arg(long)]
    pub filter_bits: Option<u8>,
    /// Stores values of at least this many bytes in blob files [default: off].
    #[arg(long, value_name = "BYTES")]
    pub separate_from: Option<usize>,
    /// Writes the results as JSON to FILE, or to standard output instead of the table.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-")]
    pub json: Option<PathBuf>,
    /// Skips the wait for flushes and compactions after writes. Amplification then excludes them.
    #[arg(long)]
    pub no_settle: bool,
    /// Shows no progress bar, even on a terminal.
    #[arg(long)]
    pub no_progress: bool,
}

/// The durability of each write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WriteDurability {
    /// Buffered in the process: a crash may lose the last writes.
    Buffered,
    /// Written to the operating system: a power loss may lose the last writes.
    Os,
    /// Synced to disk.
    Sync,
}

impl WriteDurability {
    pub(crate) fn engine(self) -> Durability {
        match self {
            WriteDurability::Buffered => Durability::Buffered,
            WriteDurability::Os => Durability::Os,
            WriteDurability::Sync => Durability::Sync,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            WriteDurability::Buffered => "buffered",
            WriteDurability::Os => "os",
            WriteDurability::Sync => "sync",
        }
    }
}

/// How table blocks are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BlockCompression {
    /// No compression.
    None,
    /// LZ4.
    Lz4,
    /// Snappy.
    Snappy,
    /// zstd.
    Zstd,
}

impl Options {
    /// Returns the workloads in the given order, or db_bench's usual list.
    pub(crate) fn workloads(&self) -> Vec<Workload> {
        let requested: Vec<Workload> = self.positional.iter().chain(&self.listed).copied().collect();
        if requested.is_empty() { Workload::DEFAULT.to_vec() } else { requested }
    }

    /// Rejects invalid combinations of options.
    pub(crate) fn check(&self) -> Result<(), String> {
        let digits = (self.num - 1).max(1).ilog10() + 1;
        if self.key_bytes < digits {
            let last = self.num - 1;
            return Err(format!("--key-bytes {} cannot hold key number {last}: use at least {digits}", self.key_bytes));
        }
        if u64::from(self.batch) * u64::from(self.key_bytes + self.value_bytes) > 1 << 30 {
            return Err(format!("--batch {} of --value-bytes {} is over 1 GiB", self.batch, self.value_bytes));
        }

        if let Some(file) = self.json.as_deref().and_then(|file| file.to_str())
            && Workload::from_str(file, true).is_ok()
        {
            return Err(format!("--json would treat the workload {file} as a file name: put workloads before --json"));
        }
        self.engine().validate().map_err(|error| error.to_string())
    }

    /// Returns the engine's options.
    pub(crate) fn engine(&self) -> EngineOptions {
        let mut options = EngineOptions { durability: self.durability.engine(), ..EngineOptions::default() };
        if let Some(bytes) = self.cache_bytes {
            options.block_cache_bytes = bytes;
        }
        if let Some(bytes) = self.memtable_bytes {
            options.memtable_bytes = bytes;
        }

        if let Some(bits) = self.filter_bits {
            options.filter_bits_per_key = bits;
        }
        options.separated_value_bytes_min = self.separate_from;
        if let Some(compression) = self.compression {
            options.compression = match compression {
                BlockCompression::None => Compression::None,
                BlockCompression::Lz4 => Compression::Lz4,
                BlockCompression::Snappy => Compression::Snappy,
                BlockCompression::Zstd => Compression::Zstd,
            };
        }

        // A budget changes the table format and with it the results, so apply one only if memory could run out.
        let unbudgeted_bytes = options.memtable_bytes.saturating_mul(4).saturating_add(options.block_cache_bytes);
        let is_tight =
            memory_limit::container_bytes(&Env::current()).is_some_and(|limit| limit / 2 < unbudgeted_bytes as u64);
        if is_tight { options.within_container(&Env::current()) } else { options }
    }
}
