//! Buggy programs that use only the API of version 0.4.0, which saved their failures in `corpus/services`.
//!
//! Do not change what they do, because the saved faults refer to their operations by number.

use crate::quiet_test;
use aidb_sim::fs::{self, blocking};
use aidb_sim::net::{TcpListener, TcpStream};
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Runs the program whose failure is saved in `file`.
pub(crate) fn run(file: &str) {
    match file.split('-').next() {
        Some("shop") => quiet_test(0..0).services(crate::shop::setup),
        Some("unsynced") => quiet_test(0..0).run(|_, (): &()| blocking::write("file", "data"), |_, ()| find_data()),
        Some("nodes") => quiet_test(0..0).nodes(2).run(
            |_, (): &()| blocking::write("file", "data"),
            |disks, ()| aidb::env::read_file(aidb::env::Env::disk(&disks[1]), "/file".as_ref()).map(drop),
        ),
        _ => quiet_test(0..0).hermetic().services(stamps),
    }
}

fn find_data() -> std::io::Result<()> {
    assert!(blocking::exists("file")?, "the file is gone");
    Ok(())
}

/// Writes each stamp to two files, which a fault can leave with different contents.
fn stamps(sim: aidb_sim::Sim) {
    sim.host("stamps", async |_| {
        let (first, second) = (fs::read("first").await.ok(), fs::read("second").await.ok());
        assert!(first == second || second.is_none(), "the stamps differ at {:?}", SystemTime::UNIX_EPOCH.elapsed()?);
        let listener = TcpListener::bind("0.0.0.0:80").await?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            let stamp = format!("{:?}", SystemTime::now());
            fs::write("first", &stamp).await?;
            fs::write("second", &stamp).await?;
            stream.write_all(stamp.as_bytes()).await?;
        }
    });
    sim.client("user", async {
        for _ in 0..8 {
            if let Ok(mut stream) = TcpStream::connect("stamps:80").await {
                let _ = stream.read_to_end(&mut Vec::new()).await;
            }
        }
        Ok(())
    });
}
