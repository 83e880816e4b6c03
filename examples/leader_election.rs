//! Three processes elect a leader. That one is frozen, and its successor is killed. No two ever work at once.
//!
//! ```sh
//! cargo run -p aidb --features replicated-map --example leader_election
//! ```
//!
//! The program starts itself three times. Each copy is a node and a candidate, and reports on its standard output.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program that starts processes")]

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use aidb::Options;
use aidb::replicated::{Cluster, Lock, Replicated, Txn};

const TTL: Duration = Duration::from_secs(2);
const WORK_PAUSE: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs one node, until its parent ends.
fn candidate(dir: &str, own: &str, nodes: &[String]) -> Result<(), Box<dyn Error>> {
    std::thread::spawn(|| std::process::exit(std::io::stdin().lines().count() as i32));
    let db = Replicated::open(dir, Cluster::new(own, nodes), Options::default())?;

    loop {
        let leadership = match db.election("scheduler").campaign(own, TTL).wait() {
            Err(error) if error.is_retryable() => continue,
            leadership => leadership?,
        };
        println!("leads");
        while leadership.lost().wait_timeout(WORK_PAUSE).is_none() {
            work(&db, &leadership);
        }
        println!("has stepped down");
    }
}

/// Does one step of the leader's work. The write fails if this process was frozen after its last check.
fn work(db: &Replicated, leadership: &Lock) {
    let step = Txn::new().when(leadership.held()).put("last step", leadership.token().to_string());
    if let Ok(outcome) = db.to_async().with_timeout(TTL / 4).transact(step).wait()
        && outcome.succeeded
    {
        println!("works {} {}", outcome.revision, leadership.token());
    }
}

/// The three processes, which end with this.
struct Candidates {
    dir: PathBuf,
    addresses: Vec<String>,
    children: Vec<Child>,
    sender: Sender<(usize, String)>,
    reports: Receiver<(usize, String)>,
    /// The steps of work so far: the revision and the token of each.
    steps: Vec<(aidb::replicated::Revision, u64)>,
}

impl Candidates {
    fn start(&self, node: usize) -> Result<Child, Box<dyn Error>> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(self.dir.join(node.to_string())).arg(&self.addresses[node]).args(&self.addresses);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        let lines = BufReader::new(child.stdout.take().ok_or("no output")?).lines();
        let sender = self.sender.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                if sender.send((node, line)).is_err() {
                    break;
                }
            }
        });
        Ok(child)
    }

    /// Waits until one of the `wanted` nodes reports something that begins with `words`. Returns that node.
    fn until(&mut self, words: &str, wanted: impl Fn(usize) -> bool) -> Result<usize, Box<dyn Error>> {
        loop {
            let (node, report) = self.reports.recv_timeout(TIMEOUT)?;
            match report.strip_prefix("works ").and_then(|step| step.split_once(' ')) {
                Some((revision, token)) => self.steps.push((revision.parse()?, token.parse()?)),
                None => println!("node {node} {report}"),
            }
            if report.starts_with(words) && wanted(node) {
                return Ok(node);
            }
        }
    }

    fn signal(&self, node: usize, signal: &str, what: &str) -> Result<(), Box<dyn Error>> {
        println!("node {node} is {what}");
        Command::new("kill").args([signal, &self.children[node].id().to_string()]).status()?;
        Ok(())
    }
}

impl Drop for Candidates {
    fn drop(&mut self) {
        for child in &mut self.children {
            drop((child.kill(), child.wait()));
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    if let [dir, own, nodes @ ..] = &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        return candidate(dir, own, nodes);
    }

    let dir = tempfile::tempdir()?;
    let free_ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let addresses = free_ports.into_iter().map(|port| Ok(port?.local_addr()?.to_string()));
    let addresses = addresses.collect::<std::io::Result<_>>()?;
    let (sender, reports) = channel();
    let mut all =
        Candidates { dir: dir.path().into(), addresses, children: Vec::new(), sender, reports, steps: Vec::new() };
    for node in 0..3 {
        let child = all.start(node)?;
        all.children.push(child);
    }

    let first = all.until("works", |_| true)?;
    all.signal(first, "-STOP", "frozen")?;
    let second = all.until("works", |node| node != first)?;
    all.signal(first, "-CONT", "thawed")?;
    all.until("has stepped down", |node| node == first)?;

    all.signal(second, "-KILL", "killed")?;
    all.children[second].wait()?;
    all.until("works", |node| node != second)?;

    all.steps.sort();
    if !all.steps.is_sorted_by_key(|(_, token)| *token) {
        return Err("a former leader has worked after its successor".into());
    }
    println!("no former leader has worked after its successor");
    Ok(())
}
