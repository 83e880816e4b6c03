//! The workloads, in terms of the operations of `aidb bench`.

use super::child::Run;
use super::client::{Client, Target, shares};
use super::data::{Key, Random};
use super::meter::{Meter, Outcome, Progress};
use super::order::{Shuffle, Zipf};
use super::store::Scan;
use super::system::Subject;
use super::workload::{BATCH_KEYS, PACE, Workload};
use crate::{Result, process};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

const BATCH: u32 = 100;
const SEEK_ENTRIES: u64 = 11;
const SCAN_MAX: u64 = 100;
/// The number of entries per latency sample in a long scan.
const SCAN_SAMPLE: u64 = 1000;

/// The inputs of a workload.
pub struct Work<'a> {
    /// The store and its expected content.
    pub target: Target<'a>,
    /// The same store.
    pub subject: &'a dyn Subject,
    /// Its directory.
    pub dir: &'a Path,
    /// The parameters of the cell.
    pub run: &'a Run,
    /// Counts the operations of all threads.
    pub progress: Progress,
}

/// The cost of a workload.
pub struct Measured {
    /// The total over all threads. If the workload writes, only written bytes count.
    pub outcome: Outcome,
    /// Its duration.
    pub seconds: f64,
    /// The process's CPU time during the workload.
    pub cpu: Duration,
    /// Operations per second of the workload's secondary part, if it has one.
    pub beside: Option<f64>,
}

impl Work<'_> {
    /// Puts every key once in random order, in a generation before that of the workload.
    pub fn load(&self) -> Result<()> {
        let earlier = Target { generation: self.target.generation - 1, ..self.target };
        earlier.batches(self.meter(SCAN_SAMPLE), self.shuffled(0..self.run.num), BATCH).map(drop)
    }

    /// Records the keys that another process has loaded.
    pub fn expect_loaded(&self) {
        for number in 0..self.run.num {
            self.target.ledger.set(number, self.target.generation - 1);
        }
    }

    /// Runs the part of the workload that directly precedes the measurement.
    pub fn prepare(&self) -> Result<()> {
        if self.run.workload == Workload::YcsbAfterUpdates {
            self.ycsb('a', Workload::Ycsb('a').operations(self.run.num))?;
        }
        Ok(())
    }

    /// Reads an entry of each block that the workload is going to read.
    pub fn warm(&self) -> Result<()> {
        const APART_BYTES: u64 = 2 << 10;
        let keys = if self.run.workload == Workload::ReadRandom { self.run.hot_keys() } else { self.run.num };
        let step = (APART_BYTES / self.run.entry_bytes()).max(1);
        self.target.each(self.meter(SCAN_SAMPLE), (0..keys).step_by(step as usize), Client::get)?;
        if self.run.workload == Workload::SeekRandomLater {
            self.target.each(self.meter(SCAN_SAMPLE), self.random_for(0, Duration::from_secs(5)), seek)?;
        }
        Ok(())
    }

    /// Runs the workload.
    pub fn measure(&self) -> Result<Measured> {
        use Workload::*;
        let (target, num) = (self.target, self.run.num);
        let operations = self.run.workload.operations(num);
        let random = |bound| Random::new(7).all_below(bound).take(operations as usize);
        match self.run.workload {
            FillSeq => timed(|| target.each(self.meter(1), 0..num, Client::put)),
            FillRandom(threads) => {
                self.shared(threads, |part| target.each(self.meter(1), self.shuffled(part), Client::put))
            }
            FillPaced => timed(|| self.fill_paced()),
            FillBatch(threads) => {
                self.shared(threads, |part| target.batches(self.meter(1), self.shuffled(part), BATCH))
            }
            FillSync(threads) => self.shared(threads as u32, |part| {
                target.each(self.meter(1), self.random_for(part.start, Duration::from_millis(self.run.ms)), Client::put)
            }),
            Overwrite => timed(|| target.each(self.meter(1), random(num), Client::put)),
            ReadRandom => timed(|| target.each(self.meter(1), random(self.run.hot_keys()), Client::get)),
            ReadRandomCold | ReadRandomFresh | ReadRandomReopened => {
                timed(|| target.each(self.meter(1), random(num), Client::get))
            }
            MultiGetDevice => self.multi_get_from_device(&random(num).collect::<Vec<_>>()),
            ReadMissing => timed(|| target.each(self.meter(1), random(num), Client::get_missing)),
            SeekRandom | SeekRandomLater | SeekRandomFresh => timed(|| target.each(self.meter(1), random(num), seek)),
            ReadSeq | ReadSeqReopened => self.scan(Scan::All),
            ReadReverse => self.scan(Scan::Back),
            ReadWhileWriting => self.beside_writer(|| target.each(self.meter(1), random(num), Client::get)),
            DeletesThenScan => {
                let most = self.shuffled(0..num).filter(|number| !number.is_multiple_of(10));
                let deletes = timed(|| target.each(self.meter(1), most, Client::delete))?;
                Ok(self.scan(Scan::All)?.with(&deletes))
            }
            Ycsb(mix) => self.ycsb(mix, operations),
            YcsbCold => self.ycsb('a', operations),
            YcsbAfterUpdates => self.ycsb('e', operations),
        }
    }

    /// Reads and checks all entries.
    pub fn scan(&self, scan: Scan<'_>) -> Result<Measured> {
        timed(|| self.target.scan(self.meter(SCAN_SAMPLE), scan, u64::MAX))
    }

    fn meter(&self, entries_per_sample: u64) -> Meter<'_> {
        Meter::start(&self.progress, entries_per_sample)
    }

    fn shuffled(&self, part: Range<u64>) -> impl Iterator<Item = u64> {
        let shuffle = Shuffle::new(self.run.num);
        part.map(move |at| shuffle.at(at))
    }

    fn random_for(&self, seed: u64, time: Duration) -> impl Iterator<Item = u64> {
        let end = Instant::now() + time;
        Random::new(seed).all_below(self.run.num).take_while(move |_| Instant::now() < end)
    }

    /// Times `threads` threads, each with its part of the keys.
    fn shared(&self, threads: u32, work: impl Fn(Range<u64>) -> Result<Outcome> + Sync) -> Result<Measured> {
        let mut sum = self.meter(1).finish();
        timed(|| {
            std::thread::scope(|scope| {
                let started: Vec<_> = shares(self.run.num, threads).map(|part| scope.spawn(|| work(part))).collect();
                for thread in started {
                    let own = thread.join().map_err(|_| "a writer panicked")??;
                    sum.operations += own.operations;
                    sum.bytes += own.bytes;
                    sum.latency += own.latency;
                }
                Ok(sum)
            })
        })
    }

    fn fill_paced(&self) -> Result<Outcome> {
        let (mut client, mut meter, start) = (self.target.client(), self.meter(1), Instant::now());
        for (done, number) in self.shuffled(0..self.run.num).enumerate() {
            while done as f64 > start.elapsed().as_secs_f64() * PACE as f64 {
                std::thread::sleep(Duration::from_millis(1));
                meter.last = Instant::now();
            }
            meter.tick(1, client.put(number)?);
        }
        Ok(meter.finish())
    }

    /// Looks up `numbers` in batches. Evicting the files before each batch is not timed.
    fn multi_get_from_device(&self, numbers: &[u64]) -> Result<Measured> {
        let mut meter = self.meter(1);
        let mut key = Key::new(self.target.key_bytes);
        let mut elapsed = Duration::ZERO;
        let mut cpu = Duration::ZERO;
        for batch in numbers.chunks(BATCH_KEYS) {
            let keys: Vec<Vec<u8>> = batch.iter().map(|number| key.set(*number).to_vec()).collect();
            process::evict_files(self.dir)?;

            let cpu_before = process::cpu();
            meter.last = Instant::now();
            let values = self.subject.multi_get(&keys)?;
            elapsed += meter.last.elapsed();
            meter.tick(batch.len() as u64, 0);
            cpu += process::cpu() - cpu_before;

            for (at, &number) in batch.iter().enumerate() {
                self.target.check(number, self.target.ledger.get(number), values[at].as_deref())?;
            }
        }
        Ok(Measured { outcome: meter.finish(), seconds: elapsed.as_secs_f64(), cpu, beside: None })
    }

    /// Times `work` while another thread overwrites at full speed.
    fn beside_writer(&self, work: impl FnOnce() -> Result<Outcome>) -> Result<Measured> {
        let (writing, numbers) = (Progress::default(), Random::new(8).all_below(self.run.num));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| timed(|| self.target.each(Meter::start(&writing, 1), numbers, Client::put)));
            let measured = timed(work);
            writing.stop();
            Ok(measured?.with(&writer.join().map_err(|_| "the writer panicked")??))
        })
    }

    /// A, B and C mix reads with updates. In F an update reads first. E mixes short scans with inserts after the last
    /// key.
    fn ycsb(&self, mix: char, operations: u64) -> Result<Measured> {
        let writes_percent = match mix {
            'a' | 'f' => 50,
            'b' | 'e' => 5,
            _ => 0,
        };
        let (zipf, mut random, mut last) = (Zipf::new(self.run.num), Random::new(7), self.run.num - 1);
        let operation =
            |client: &mut Client<'_>, _| match (zipf.draw(&mut random), mix, random.below(100) < writes_percent) {
                (number, 'e', false) => client.seek(number, 1 + random.below(SCAN_MAX)).map(|_| 0),
                (number, _, false) => client.get(number).map(|_| 0),
                (_, 'e', true) => {
                    last += 1;
                    client.put(last)
                }
                (number, 'f', true) => client.get(number).and_then(|_| client.put(number)),
                (number, _, true) => client.put(number),
            };
        timed(|| self.target.each(self.meter(1), 0..operations, operation))
    }
}

impl Measured {
    /// Adds the part of the workload that writes.
    fn with(mut self, writes: &Measured) -> Measured {
        self.outcome.bytes = writes.outcome.bytes;
        Measured { beside: Some(writes.outcome.operations as f64 / writes.seconds.max(1e-9)), ..self }
    }
}

fn seek(client: &mut Client<'_>, number: u64) -> Result<u64> {
    client.seek(number, SEEK_ENTRIES)
}

fn timed(work: impl FnOnce() -> Result<Outcome>) -> Result<Measured> {
    let (cpu, start) = (process::cpu(), Instant::now());
    let outcome = work()?;
    Ok(Measured { outcome, seconds: start.elapsed().as_secs_f64(), cpu: process::cpu() - cpu, beside: None })
}
