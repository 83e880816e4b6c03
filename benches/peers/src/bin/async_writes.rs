//! Durable writes from 1,000 tokio tasks: `AsyncDb` against fjall through `spawn_blocking`.
//!
//! The argument is a directory on the disk to measure. The benchmark creates and removes a subdirectory in it.

use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use std::path::PathBuf;
use std::time::Instant;
use tokio::task::JoinSet;

const TASKS: u32 = 1000;
const WRITES_PER_TASK: u32 = 20;
const ROUNDS: usize = 3;
const VALUE: [u8; 100] = [7; 100];

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

async fn writes_per_second<F>(write: impl Fn([u8; 4]) -> F + Clone + Send + 'static) -> Result<f64>
where
    F: Future<Output = Result<()>> + Send,
{
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let write = write.clone();
        tasks.spawn(async move {
            for number in 0..WRITES_PER_TASK {
                write((task * WRITES_PER_TASK + number).to_be_bytes()).await?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(f64::from(TASKS * WRITES_PER_TASK) / start.elapsed().as_secs_f64())
}

async fn measure_aidb(dir: PathBuf) -> Result<f64> {
    let entries = aidb::DB::builder(dir).open_async().await?.default_keyspace();
    writes_per_second(move |key| {
        let entries = entries.clone();
        async move { Ok(entries.put(key, VALUE).await?) }
    })
    .await
}

async fn measure_fjall(dir: PathBuf) -> Result<f64> {
    let db = Database::builder(dir).open()?;
    let entries = db.keyspace("entries", KeyspaceCreateOptions::default)?;
    writes_per_second(move |key| {
        let mut batch = db.batch().durability(Some(PersistMode::SyncData));
        batch.insert(&entries, key, VALUE);
        async move { Ok(tokio::task::spawn_blocking(move || batch.commit()).await??) }
    })
    .await
}

fn main() -> Result<()> {
    let parent = std::env::args_os().nth(1).ok_or("usage: async-writes DIRECTORY")?;
    let dir = PathBuf::from(parent).join(format!("async-writes-{}", std::process::id()));
    let runtime = tokio::runtime::Runtime::new()?;
    for _ in 0..ROUNDS {
        std::fs::create_dir(&dir)?;
        let aidb = runtime.block_on(measure_aidb(dir.join("aidb")))?;
        let fjall = runtime.block_on(measure_fjall(dir.join("fjall")))?;
        println!("aidb {aidb:.0} writes/s, fjall {fjall:.0} writes/s, ratio {:.1}", aidb / fjall);
        std::fs::remove_dir_all(&dir)?;
    }
    Ok(())
}
