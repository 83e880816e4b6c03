//! Three processes sell seats from one replicated map. The leader is killed halfway, and no seat is lost or sold twice.
//!
//! ```sh
//! cargo run -p aidb --features replicated-map --example replicated
//! ```
//!
//! The program starts itself three times. Each copy is a node, and takes requests on its standard input.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program that starts processes")]

use std::error::Error;
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpListener;
use std::process::{Child, ChildStdout, Command, Stdio};

use aidb::replicated::{Cluster, Data, Replicated};
use aidb::{Options, WriteBatch};

const GUESTS: [&str; 5] = ["ada", "grace", "edsger", "barbara", "alan"];
const SEATS: [&str; 4] = ["1A", "1B", "2A", "2B"];

/// Gives a guest the first free seat. It runs at the leader, and no other write comes in between.
fn book(data: &mut Data, guest: &[u8]) -> aidb::Result<Vec<u8>> {
    let Some(seat) = data.prefix("free/").next().transpose()? else { return Ok(b"sold out".to_vec()) };
    data.delete(&seat.key)?;
    data.put([b"taken/", guest].concat(), &seat.value)?;
    Ok(seat.value.to_vec())
}

/// Runs one node until its input ends.
fn node(dir: &str, own: &str, nodes: &[String]) -> Result<(), Box<dyn Error>> {
    let db = Replicated::open(dir, Cluster::new(own, nodes).command("book", book), Options::default())?;
    for request in std::io::stdin().lines() {
        match request?.as_str() {
            "fill" => {
                let mut batch = WriteBatch::new();
                for seat in &SEATS {
                    batch.put(format!("free/{seat}"), seat);
                }
                db.write(batch)?;
                println!("{} seats are free", SEATS.len());
            }
            "leader" => println!("{}", db.status()?.leader.unwrap_or_default()),
            "count" => println!("{} seats are taken", db.snapshot()?.prefix("taken/").count()),
            // The name is the key of the order, so a guest who asks twice gets one seat.
            guest => println!("{guest}: {}", String::from_utf8_lossy(&db.call_once(guest, "book", guest)?)),
        }
    }
    Ok(db.close()?)
}

/// The process of a node.
struct Process {
    address: String,
    child: Child,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn ask(&mut self, request: &str) -> Result<String, Box<dyn Error>> {
        writeln!(self.child.stdin.as_ref().ok_or("no input")?, "{request}")?;
        Ok(self.replies.next().ok_or("the node has ended")??)
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    if let [dir, own, nodes @ ..] = &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        return node(dir, own, nodes);
    }
    let free_ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let addresses = free_ports.into_iter().map(|port| Ok(port?.local_addr()?.to_string()));
    let addresses = addresses.collect::<std::io::Result<Vec<_>>>()?;
    let dir = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for (number, address) in addresses.iter().enumerate() {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(dir.path().join(number.to_string())).arg(address).args(&addresses);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let replies = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        nodes.push(Process { address: address.clone(), child, replies });
    }

    println!("{}", nodes[0].ask("fill")?);
    for (node, guest) in nodes.iter_mut().zip(&GUESTS[..2]) {
        println!("{}", node.ask(guest)?);
    }

    let leader = nodes[1].ask("leader")?;
    let mut killed = nodes.remove(nodes.iter().position(|node| node.address == leader).ok_or("no leader")?);
    killed.child.kill()?;
    killed.child.wait()?;
    println!("the leader {leader} is killed");

    // Grace asks again.
    for (turn, guest) in GUESTS[1..].iter().enumerate() {
        println!("{}", nodes[turn % 2].ask(guest)?);
    }
    println!("{}", nodes[0].ask("count")?);
    for mut node in nodes {
        node.child.wait()?;
    }
    Ok(())
}
