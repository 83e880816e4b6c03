//! Servers that were killed with work in progress: uncommitted stepwise commands, and connections with receipts.

use crate::forms::{each, long};
use crate::nodes::{founders, steps};
use crate::patched::{COMPATIBLE, FEATURE};
use crate::stores::{Maker, SMALL, ask, until};
use crate::types::words;
use aidb::Release;
use aidb_released::nodes::{take_ports, together};
use aidb_released::server::{contents, soon};
use aidb_released::{Failure, leftovers, marks};
use std::io::Write;
use std::net::TcpStream;

/// Commands that write more than one step. All but the first replace an existing value.
const STEPWISE: [&str; 4] = [
    "SUNIONSTORE union set",
    "ZRANGESTORE ranked scores 0 -1",
    "SORT set ALPHA STORE sorted",
    "COPY bits copy REPLACE",
];
/// New values for the same keys, which must not contain any of the abandoned elements.
const ASKED: &str = "EXISTS union
SINTERSTORE union set
ZRANGESTORE ranked scores 0 199
SORT set ALPHA LIMIT 0 200 STORE sorted";

impl Maker<'_> {
    /// Kills a server after the [`STEPWISE`] commands have written their steps, but before they commit.
    pub fn steps_killed(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "steps-killed")?;
        let mut server = scene.single(&[SMALL, COMPATIBLE].concat())?;
        let lines = [
            format!("SADD set {}", each(1500, |n| long(n, 400))),
            "ZUNIONSTORE scores 1 set".to_owned(),
            format!("SET bits {}", long(1, 600_000)),
            "ZADD ranked 1 old".to_owned(),
            "RPUSH sorted old".to_owned(),
            "SET copy old".to_owned(),
        ];
        scene.send(&server, lines.iter().map(|line| words(line)).collect())?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;

        // A script commits when it ends, which this one never does.
        let calls = STEPWISE.map(|command| format!("redis.call('{}') ", command.replace(' ', "', '"))).concat();
        let mut script = TcpStream::connect(("127.0.0.1", server[0].port))?;
        write!(script, "EVAL \"{calls} while true do end\" 7 set scores bits union ranked sorted copy\r\n")?;

        let note_markers = || leftovers::note(&scene.case, &scene.case.join("data"), |key| key.starts_with(b"\0copy"));
        until(|| Ok(soon(note_markers)? >= STEPWISE.len()))?;
        server[0].kill()?;
        ask(&scene.case, ASKED, &mut scene.redis.client)
    }

    /// Kills single-group clusters while each node has a client that has written. Under `compatible-with`, they must
    /// have no receipts.
    pub fn receipts(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        for (name, flags) in [("receipts", &[][..]), ("one-group-compatible", &COMPATIBLE)] {
            let mut scene = self.scene("cluster", name)?;
            let nodes = founders(&[&["--cluster-groups", "1"], flags].concat());
            let servers = scene.start(&nodes)?;
            soon(|| together(&servers, true))?;
            scene.send(&servers, steps(0..60))?;

            let mut clients = Vec::new();
            for server in &servers {
                let mut client = server.client()?;
                for line in ["CLIENT SETNAME worker", "MULTI", "INCR counter", "SELECT 2", "RPUSH jobs a", "EXEC"] {
                    scene.redis.client.ask(&words(line))?;
                    client.ask(&words(line))?;
                }
                scene.redis.client.ask(&["SELECT", "0"])?;
                clients.push(client);
            }

            // These writes flush the receipts to tables.
            scene.patch(&servers, "a")?;
            scene.expect("expected.txt", || together(&servers, true))?;
            scene.write_nodes(&nodes)?;
            drop(servers);

            // A node's keys start with a four-byte generation.
            let is_receipt = |key: &[u8]| key.get(4..).is_some_and(|key| key.starts_with(b"\0receipt"));
            let receipts = leftovers::note(&scene.case, &scene.case.join("data/1/cluster"), is_receipt)?;
            match flags {
                [] if receipts >= clients.len() => marks::note(&scene.case, Release::V0_3_0, FEATURE)?,
                [_, ..] if receipts == 0 => std::fs::remove_file(scene.case.join(leftovers::FILE))?,
                _ => return Err(format!("cluster/{name} has {receipts} receipts").into()),
            }
        }
        Ok(())
    }
}
