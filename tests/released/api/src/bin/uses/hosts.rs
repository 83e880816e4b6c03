//! The files, sockets, signals and test controls that 0.4.0 added to `aidb-sim`.

use crate::Done;
use aidb::Options;
use aidb::replicated::Replicated;
use aidb_sim::net::{TcpListener, TcpStream};
use aidb_sim::signal::unix::{SignalKind, signal};
use aidb_sim::{FaultConfig, NodesTest, Sim, SimEnv, SimResult, Test, block_on, fs, http, spawn_blocking};
use std::io;
use std::path::Path;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

fn sent<T: Send>(future: T) -> T {
    future
}

/// Makes the calls that `fs` and `fs::blocking` share, with the given suffix after each.
macro_rules! use_files {
    ($fs:ident $($wait:tt)*) => {
        $fs::create_dir_all("files/a")$($wait)*?;
        $fs::create_dir("files/b")$($wait)*?;
        $fs::write("files/first", "text")$($wait)*?;
        assert_eq!($fs::copy("files/first", "files/second")$($wait)*?, 4);
        $fs::rename("files/second", "files/third")$($wait)*?;
        $fs::hard_link("files/third", "files/a/link")$($wait)*?;
        assert_eq!($fs::read("files/third")$($wait)*?, b"text");
        assert_eq!($fs::read_to_string("files/a/link")$($wait)*?, "text");
        assert!($fs::metadata("files/b")$($wait)*?.is_dir());

        $fs::File::create_new("files/new")$($wait)*?.sync_all()$($wait)*?;
        $fs::File::create("files/new")$($wait)*?.sync_data()$($wait)*?;
        $fs::File::options().write(true).open("files/new")$($wait)*?.set_len(2)$($wait)*?;
        assert_eq!($fs::File::open("files/new")$($wait)*?.metadata()$($wait)*?.len(), 2);
        $fs::remove_file("files/new")$($wait)*?;
        $fs::remove_dir("files/b")$($wait)*?;
    };
}

async fn files() -> io::Result<()> {
    use_files!(fs.await);
    let entry: fs::DirEntry = fs::read_dir("files/a").await?.next_entry().await?.expect("the link exists");
    assert!(entry.path().ends_with(entry.file_name()));
    assert!(entry.metadata().await?.is_file() && entry.file_type().await?.is_file());
    fs::remove_dir_all("files").await?;
    assert!(!fs::try_exists("files").await?);
    sent(spawn_blocking(blocking_files)).await?
}

fn blocking_files() -> io::Result<()> {
    use fs::blocking;
    use_files!(blocking);
    assert_eq!(blocking::read_dir("files/a")?.count(), 1);
    blocking::remove_dir_all("files")?;
    assert!(!blocking::exists("files")?);
    block_on(async { Ok(()) })
}

async fn serve(_: SimEnv) -> SimResult {
    let listener = sent(TcpListener::bind("0.0.0.0:80")).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    sent(files()).await?;
    aidb::sometimes!(true, "served");
    let _: bool = aidb::buggify!();

    let (stream, peer) = sent(listener.accept()).await?;
    assert_eq!((stream.peer_addr()?, stream.local_addr()?.port()), (peer, listener.local_addr()?.port()));
    drop(stream);
    sent(terminate.recv()).await;
    Ok(())
}

async fn client(sim: Sim) -> SimResult {
    let mut stream = sent(TcpStream::connect("files:80")).await?;
    stream.set_nodelay(true)?;
    assert_eq!(sent(stream.peek(&mut [0])).await?, 0);
    let (_, _) = stream.split();
    assert_eq!(sent(stream.into_split().0.peek(&mut [0])).await?, 0);
    sim.reset_connections("files");
    sent(sim.terminate("files")).await;
    Ok(())
}

pub fn all(_dir: &Path) -> Done {
    aidb_sim::test(0..1).quiet().faults(|_| FaultConfig::default()).must_reach("served").may_miss("rare").services(|sim| {
        sim.host("files", serve);
        sim.restart_only_on_exit("files");
        sim.client("client", client(sim));
    });
    Ok(())
}

#[expect(
    dead_code,
    reason = "only its types are checked: a hermetic test reruns the program, and Raft compiles slowly"
)]
async fn compiled(sim: Sim, env: SimEnv) -> SimResult {
    let _: Test = aidb_sim::test(0..1).hermetic().allow_escapes().hang_timeout(MINUTE);
    let _: NodesTest = aidb_sim::test(0..1).fault_pairs().nodes(3).completion_timeout(MINUTE);
    let _: http::Connector = http::Connector::new();
    let _ = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::from_raw(10)];
    sim.pause("files", MINUTE);
    sim.allow_panics("files");
    sim.health_check("files", MINUTE, async || true);
    sent(aidb_sim::signal::ctrl_c()).await?;

    let db = sent(Replicated::open_async_in(env, "db", sim.cluster(["a", "b", "c"]), Options::default())).await?;
    Ok(sent(db.close_async()).await?)
}
