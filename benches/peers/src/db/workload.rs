//! The workloads, with their common names from db_bench and YCSB.

/// One workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Puts in key order.
    FillSeq,
    /// This many threads put every key once, in a pseudorandom order.
    FillRandom(u32),
    /// A single-threaded random fill at [`PACE`], which compares latencies under equal load.
    FillPaced,
    /// A random fill by this many threads, in batches of 100.
    FillBatch(u32),
    /// This many threads put random keys, each durable before the next.
    FillSync(usize),
    /// Puts random existing keys.
    Overwrite,
    /// Reads random keys from a range that is half the size of the cache.
    ReadRandom,
    /// Reads random keys of the whole database, with a cache for a quarter of them.
    ReadRandomCold,
    /// Reads random keys right after the load, while the cache is empty and compactions are running.
    ReadRandomFresh,
    /// Reads random keys in a new process, which has reopened the database right after the load.
    ReadRandomReopened,
    /// Reads batches of [`BATCH_KEYS`] random keys, which are neither in the block cache nor in the page cache.
    MultiGetDevice,
    /// Reads absent keys that sort between existing ones.
    ReadMissing,
    /// Seeks random keys and reads 10 more entries from each.
    SeekRandom,
    /// The same after five seconds of such reads.
    SeekRandomLater,
    /// The same right after the load.
    SeekRandomFresh,
    /// Scans the whole database forwards.
    ReadSeq,
    /// The same in a new process, which has reopened the database right after the load.
    ReadSeqReopened,
    /// Scans the whole database backwards.
    ReadReverse,
    /// Reads random keys while one more thread overwrites at full speed.
    ReadWhileWriting,
    /// Deletes nine keys of ten in random order, then immediately scans the rest.
    DeletesThenScan,
    /// YCSB's mixes, zipfian: A, B, C, E, F.
    Ycsb(char),
    /// YCSB's mix A, with a cache for a quarter of the data.
    YcsbCold,
    /// YCSB's mix E, directly after mix A on the same data.
    YcsbAfterUpdates,
}

/// Keys per lookup in [`Workload::MultiGetDevice`].
pub const BATCH_KEYS: usize = 64;

/// Puts per second of the paced fill.
pub const PACE: u64 = 50_000;

/// Thread counts for the synced fills.
pub const SYNC_THREADS: [usize; 3] = [1, 8, 32];

impl Workload {
    /// All workloads, in table order.
    pub fn all() -> Vec<Workload> {
        use Workload::*;
        let mut all = vec![FillSeq, FillRandom(1), FillRandom(2), FillRandom(8), FillPaced];
        all.extend([1, 2, 8].map(FillBatch));
        all.extend(SYNC_THREADS.map(FillSync));
        all.extend([Overwrite, ReadRandom, ReadRandomCold, ReadRandomFresh, ReadMissing, SeekRandom, SeekRandomLater]);
        all.extend([SeekRandomFresh, ReadSeq, ReadReverse, ReadWhileWriting, DeletesThenScan]);
        all.extend(['a', 'b', 'c', 'e', 'f'].map(Ycsb));
        all.extend([ReadRandomReopened, ReadSeqReopened, MultiGetDevice, YcsbCold, YcsbAfterUpdates]);
        all
    }

    /// Returns the name in tables and on the command line.
    pub fn name(self) -> String {
        match self {
            Workload::FillRandom(1) => "fillrandom".into(),
            Workload::FillRandom(threads) => format!("fillrandom-x{threads}"),
            Workload::FillBatch(1) => "fillbatch".into(),
            Workload::FillBatch(threads) => format!("fillbatch-x{threads}"),
            Workload::SeekRandomLater => "seekrandom-later".into(),
            Workload::SeekRandomFresh => "seekrandom-fresh".into(),
            Workload::FillSync(threads) => format!("fillsync-x{threads}"),
            Workload::ReadRandomCold => "readrandom-cold".into(),
            Workload::ReadRandomFresh => "readrandom-fresh".into(),
            Workload::ReadRandomReopened => "readrandom-reopened".into(),
            Workload::ReadSeqReopened => "readseq-reopened".into(),
            Workload::MultiGetDevice => "multiget-device".into(),
            Workload::YcsbCold => "ycsb-a-cold".into(),
            Workload::YcsbAfterUpdates => "ycsb-e-after-a".into(),
            Workload::DeletesThenScan => "deletes-then-scan".into(),
            Workload::Ycsb(mix) => format!("ycsb-{mix}"),
            _ => format!("{self:?}").to_lowercase(),
        }
    }

    /// Returns the workload with this name.
    pub fn parse(name: &str) -> Option<Workload> {
        Workload::all().into_iter().find(|workload| workload.name() == name)
    }

    /// Returns the name of the workload's concurrent part, if that has its own rate.
    pub fn beside(self) -> Option<&'static str> {
        match self {
            Workload::ReadWhileWriting => Some("readwhilewriting: puts"),
            Workload::DeletesThenScan => Some("deletes-then-scan: deletes"),
            _ => None,
        }
    }

    /// Returns whether it starts with an empty database.
    pub fn fills(self) -> bool {
        use Workload::*;
        matches!(self, FillSeq | FillRandom(_) | FillPaced | FillBatch(_) | FillSync(_))
    }

    /// Returns whether another process loads the database.
    pub fn reopens(self) -> bool {
        matches!(self, Workload::ReadRandomReopened | Workload::ReadSeqReopened)
    }

    /// Returns whether each put is durable before the next.
    pub fn syncs(self) -> bool {
        matches!(self, Workload::FillSync(_))
    }

    /// Returns whether it writes enough for a meaningful amplification. Synced fills do not: the system counts the
    /// whole folio, of 4 to 64 KiB, each time a part of it is written.
    pub fn writes(self) -> bool {
        (self.fills() && !matches!(self, Workload::FillSync(_)))
            || matches!(
                self,
                Workload::Overwrite | Workload::DeletesThenScan | Workload::Ycsb('a' | 'f') | Workload::YcsbCold
            )
    }

    /// Returns the number of its operations on `num` entries; a synced fill ends by time instead.
    pub fn operations(self, num: u64) -> u64 {
        let part = match self {
            Workload::ReadRandomFresh
            | Workload::SeekRandom
            | Workload::SeekRandomLater
            | Workload::SeekRandomFresh
            | Workload::ReadWhileWriting => 4,
            Workload::Ycsb('e') | Workload::YcsbAfterUpdates => 20,
            Workload::Ycsb(_) | Workload::YcsbCold | Workload::ReadRandomReopened => 2,
            Workload::MultiGetDevice => 100,
            _ => 1,
        };
        (num / part).max(1)
    }
}
