//! Tests sessions that wait for key locks: which clients they block, how they are killed, and how they appear to
//! operators.

use tokio::io::{AsyncBufReadExt, BufReader, DuplexStream};

use super::tests::{Talk, server};
use super::*;
use crate::clients::Client;
use crate::table::request::BATCH_BYTES_MAX;
use aidb_env::Env;
use aidb_redis::command::{Batch, Context, Plan};

/// A connection whose session runs as a task.
pub(super) struct Peer {
    pub(super) client: Arc<Client>,
    pub(super) stream: BufReader<DuplexStream>,
}

impl Peer {
    pub(super) async fn send(server: &Arc<Server>, requests: &str) -> Peer {
        let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 1000).unwrap();
        let client = registration.client.clone();
        let (mut ours, theirs) = tokio::io::duplex(4096);
        tokio::spawn(serve(server.clone(), registration, theirs));
        ours.write_all(format!("{requests}\n").as_bytes()).await.unwrap();
        Peer { client, stream: BufReader::new(ours) }
    }

    async fn until(&self, holds: impl Fn(&Client) -> bool) {
        while !holds(&self.client) {
            tokio::task::yield_now().await;
        }
    }

    async fn until_queued(&self) {
        self.until(|client| client.key_wait(Env::current().now()).is_some()).await;
    }

    /// Returns the next reply line, or an empty string if the connection has closed.
    pub(super) async fn line(&mut self) -> String {
        let mut line = String::new();
        self.stream.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }
}

/// Holds the key `report`, as a slow script does.
fn hold_report<'s>(server: &'s Server, plan: &'s mut Plan) -> Batch<'s> {
    plan.add_key(b"report");
    server.backend.databases().begin(plan, Context::default())
}

fn is_free(server: &Server, key: &str) -> bool {
    let mut plan = Plan::new();
    plan.add_key(key.as_bytes());
    server.backend.databases().try_hold(&mut plan).is_some()
}

#[tokio::test]
async fn a_pipeline_runs_up_to_its_first_busy_key_and_holds_no_other_one() {
    let server = server();
    let mut plan = Plan::new();
    let slow = hold_report(&server, &mut plan);

    let mut peer = Peer::send(&server, "INCR before\nINCR report\nINCR after").await;
    assert_eq!(peer.line().await, ":1", "the first reply leaves during the wait");
    assert!(is_free(&server, "before") && is_free(&server, "after"));
    assert_eq!(Talk::begin(&server).say("INCR before\nINCRBY after 10"), ":2 :10 ");

    drop(slow);
    assert_eq!([peer.line().await, peer.line().await], [":1", ":11"]);
}

#[tokio::test]
async fn a_script_shares_a_batch_only_once_it_is_known_to_be_quick() {
    let server = server();
    let mut talk = Talk::begin(&server);
    let mut input = b"GET a\r\nEVAL return 0\r\nGET b\r\n".to_vec();
    let mut parser = Parser::new(Limits::default());
    parser.parse(&mut input, 100, BATCH_BYTES_MAX).unwrap();
    let mut args = Vec::new();
    let list: Vec<_> =
        (0..3).map(|at| execute::request(&server, parser.request(at, &input).iter(), &mut args)).collect();
    let requests = crate::table::request::Requests { list: &list, args: &args };
    let together = |talk: &mut Talk| match admission::authorize(&server, &mut talk.state, requests, true) {
        Ok(admission::Unit::Data(count)) => count,
        _ => panic!("data commands are refused"),
    };

    assert_eq!(together(&mut talk), 1);
    talk.state.quick_scripts.note(requests.args_of(&list[1]), Duration::ZERO);
    assert_eq!(together(&mut talk), 3);
}

#[tokio::test]
async fn a_client_that_is_killed_in_the_queue_writes_nothing() {
    let server = server();
    let mut operator = Talk::begin(&server);
    for requests in
        ["MSET report late owner old", "MULTI\nMSET report late owner old\nEXEC", "GET report\nSET owner old"]
    {
        let mut plan = Plan::new();
        let slow = hold_report(&server, &mut plan);
        let mut peer = Peer::send(&server, requests).await;
        peer.until_queued().await;

        assert_eq!(operator.say(&format!("CLIENT KILL ID {}", peer.client.id)), ":1 ");
        while !peer.line().await.is_empty() {}
        drop(slow);
        assert_eq!(operator.say("EXISTS report owner"), ":0 ", "{requests}");
    }
}

#[tokio::test]
async fn a_killed_worker_takes_no_job() {
    let server = server();
    let mut operator = Talk::begin(&server);
    for (bug, left) in [("", 1), ("server_killed_client_goes_on", 0)] {
        let worker = Peer::send(&server, "BLPOP jobs 0").await;
        worker.until(Client::is_blocked).await;

        // The worker's session cannot run in between.
        aidb_env::testing::plant(bug);
        let replies = operator.say(&format!("CLIENT KILL ID {}\nRPUSH jobs one\nDEL jobs", worker.client.id));
        aidb_env::testing::plant("");
        assert_eq!(replies, format!(":1 :1 :{left} "));
    }
}

#[tokio::test]
async fn the_reply_to_a_kill_waits_for_a_request_that_takes_effect() {
    let server = server();
    let victim = Talk::begin(&server).state.client.clone();
    assert!(victim.begin_effects() && !victim.outlives_kill());
    victim.kill();
    assert!(victim.outlives_kill() && !victim.begin_effects());

    let running = Talk::begin(&server);
    assert!(running.state.client.begin_effects());
    let mut killer = Peer::send(&server, &format!("CLIENT KILL ID {}\nSET owner new", running.state.client.id)).await;
    killer.until(|_| running.state.client.is_killed()).await;
    assert_eq!(Talk::begin(&server).say("EXISTS owner"), ":0 ");

    running.state.client.end_effects();
    assert_eq!([killer.line().await, killer.line().await], [":1", "+OK"]);
}

#[tokio::test]
async fn a_wait_for_keys_is_shown() {
    let server = server();
    let mut operator = Talk::begin(&server);
    let mut plan = Plan::new();
    let slow = hold_report(&server, &mut plan);

    // The first reply is sent once the wait exceeds the slow log threshold.
    let mut peer = Peer::send(&server, "PING\nSTRLEN report").await;
    assert_eq!(peer.line().await, "+PONG");
    assert!(operator.say("INFO clients").contains("aidb_key_waiting_clients:1 "));
    assert!(!operator.say(&format!("CLIENT LIST ID {}", peer.client.id)).contains("key-wait-ms=0"));

    drop(slow);
    assert_eq!(peer.line().await, ":0");
    assert!(operator.say("SLOWLOG GET").contains("STRLEN $6 report"));
    assert!(operator.say("INFO aidb").contains("aidb_key_waits:1 "));
    assert!(operator.say(&format!("CLIENT LIST ID {}", peer.client.id)).contains(" key-wait-ms=0 tot-key-wait-ms="));
}
