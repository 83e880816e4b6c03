//! A multi-threaded tokio service that stores each request in a file, through `tokio::fs`.

use crate::{assert_finds, value};
use aidb_sim::{AckLog, RecordError, record};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const VALUE_BYTES: usize = 2000;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    NoFileSync,
    NoDirSync,
}

async fn serve(mut client: TcpStream, dir: PathBuf, bug: Option<Bug>) -> io::Result<()> {
    loop {
        let key = client.read_u32().await?;
        let temporary = dir.join(format!("{key}.tmp"));
        let mut file = File::create(&temporary).await?;
        file.write_all(value(key, VALUE_BYTES).as_bytes()).await?;
        file.flush().await?;
        if bug != Some(Bug::NoFileSync) {
            file.sync_all().await?;
        }

        fs::rename(temporary, dir.join(key.to_string())).await?;
        if bug != Some(Bug::NoDirSync) {
            File::open(&dir).await?.sync_all().await?;
        }
        client.write_u8(0).await?;
    }
}

async fn send(address: SocketAddr, first_key: u32, log: AckLog<u32>) -> io::Result<()> {
    let mut server = TcpStream::connect(address).await?;
    for key in first_key..first_key + 5 {
        server.write_u32(key).await?;
        server.read_u8().await?;
        log.ack_reply(key);
    }
    Ok(())
}

async fn run(dir: &Path, log: AckLog<u32>, bug: Option<Bug>) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let mut clients = Vec::new();
    for client in 0..4 {
        clients.push(tokio::spawn(send(listener.local_addr()?, 100 * client, log)));
        tokio::spawn(serve(listener.accept().await?.0, dir.to_owned(), bug));
    }
    for client in clients {
        client.await??;
    }
    Ok(())
}

fn test(bug: Option<Bug>) -> Result<u64, RecordError> {
    let test = record(|dir, log| {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_io().build()?;
        Ok(runtime.block_on(run(dir, log, bug))?)
    });
    test.try_check(|dir, acked| {
        for &key in acked {
            assert!(std::fs::read(dir.join(key.to_string()))? == value(key, VALUE_BYTES).as_bytes());
        }
        Ok(())
    })
}

#[test]
fn it_passes_and_each_removed_sync_is_found() {
    test(None).unwrap();
    assert_finds(test(Some(Bug::NoFileSync)), ".tmp` first");
    assert_finds(test(Some(Bug::NoDirSync)), "sync the directory `.` first");
}
