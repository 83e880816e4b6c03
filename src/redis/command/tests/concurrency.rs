//! Tests that concurrent batches are serializable.

use super::*;
use crate::command::db::Ticket;
use crate::command::find_command;
use crate::command::model::eviction;
use crate::command::registry::{Keys, REACHES, Registry};
use crate::command::{Command, Ctx, Failure, Outcome, db, registry};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{self, Waker};

/// A stand-in for a script, which runs each argument as a nested request.
const CALL: &[Command] = &[Command::new("call", call, "(request)+", Keys::NONE, REACHES)];

fn call(ctx: &mut Ctx<'_>, requests: &[&[u8]], out: &mut Encoder) -> Outcome {
    for request in &requests[1..] {
        let args: Vec<&[u8]> = request.split(|byte| *byte == b'_').collect();
        let (run, spec) = find_command(&args).ok_or(Failure::SYNTAX)?;
        ctx.compact_undo();
        ctx.call(run, spec, &args, out)?;
    }
    Ok(())
}

/// A single request and its lock plan.
struct Session {
    args: Vec<&'static [u8]>,
    plan: Plan,
}

fn session(request: &'static str) -> Session {
    let args = split(request);
    let mut plan = Plan::new();
    plan.clear_for_shared_reads();
    plan.add(command(&args).1, &args);
    Session { args, plan }
}

fn command(args: &[&[u8]]) -> (CommandFn, &'static registry::Spec) {
    static TEST_COMMANDS: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(&[CALL]));
    find_command(args).or_else(|| TEST_COMMANDS.get(args[0]).map(|row| (row.run, &**row))).unwrap()
}

fn execute(batch: &mut Batch<'_>, args: &[&[u8]]) -> Executed {
    let (run, spec) = command(args);
    batch.execute(0, run, spec, args, &mut Encoder::default())
}

impl Session {
    /// Executes the request and returns its batch with the locks still held, or `None` if it would have to wait.
    fn begin<'s>(&'s mut self, client: &'s Client) -> Option<Batch<'s>> {
        let held = client.databases.try_hold(&mut self.plan)?;
        let mut batch = client.databases.begin_with(held, &mut self.plan, client.context);
        (execute(&mut batch, &self.args) != Executed::Stopped(Stopped::Locks)).then_some(batch)
    }
}

fn try_run(client: &Client, request: &'static str) -> bool {
    session(request).begin(client).is_some_and(|batch| batch.commit().is_ok())
}

fn is_granted(ticket: &mut Ticket) -> bool {
    Pin::new(ticket).poll(&mut task::Context::from_waker(Waker::noop())).is_ready()
}

fn with_bug(bug: &'static str) -> Client {
    Client::new(TestStore::as_on_disk(bug))
}

#[test]
fn readers_share_a_key_until_one_has_to_remove_it() {
    let mut client = with_bug("");
    client.batch(&[words("SET k v"), words("SET old v PX 1")]);
    client.context.now_ms += 5;
    let mut reader = session("MGET k old");
    let held = client.databases.try_hold(&mut reader.plan);
    assert_eq!(["GET k", "SET k w", "GET old"].map(|request| try_run(&client, request)), [true, false, false]);
    drop(held);
    assert!(try_run(&client, "GET old") && client.databases.size(0) == (1, 0));
}

#[test]
fn later_requests_do_not_overtake_a_waiter() {
    for (bug, request) in [("", "MGET a b"), ("", "FLUSHDB"), ("cmd_lock_jumps_queue", "MGET a b")] {
        let client = with_bug(bug);
        let mut slow = session("SET a 1");
        let holder = slow.begin(&client);
        let [mut first, mut second] =
            [request, "SET b 1"].map(|request| client.databases.ticket(&mut session(request).plan));
        assert!(!is_granted(&mut first) && !is_granted(&mut second) && !try_run(&client, "SET b 2"));
        drop(holder);
        assert!(is_granted(&mut first) && !is_granted(&mut second));
        assert_eq!(client.databases.redeem(first, &mut session(request).plan).is_some(), bug.is_empty());
        assert!(is_granted(&mut second));
    }
}

#[test]
fn a_script_that_lists_keys_runs_alone() {
    for request in ["CALL KEYS_*", "CALL SCAN_0", "CALL DBSIZE", "CALL RANDOMKEY"] {
        let client = with_bug("");
        let mut script = session(request);
        let mut other = session("SET a 1");
        assert!(other.begin(&client).is_some_and(|_running| !try_run(&client, request) && try_run(&client, "KEYS *")));
        assert!(script.begin(&client).is_some_and(|_running| !try_run(&client, "SET a 1")));
    }
}

#[test]
fn a_script_cannot_add_a_key_used_since_it_read_the_clock() {
    let client = with_bug("");
    let mut script = session("CALL GET_k");
    for outcome in [Executed::Stopped(Stopped::Locks), Executed::Done] {
        let mut batch = client.databases.begin(&mut script.plan, client.context);
        batch.read_clock(true, &|| START_MS * 1000);
        assert_eq!(try_run(&client, "SET k v"), outcome == Executed::Stopped(Stopped::Locks));
        assert_eq!(execute(&mut batch, &script.args), outcome);
        drop(batch);
        script.plan.widen();
    }
}

#[test]
fn a_failed_script_expires_only_keys_that_had_expired_before_it() {
    let mut client = with_bug("");
    client.batch(&[words("SET k old PX 1"), words("MOVE k 1"), words("MSET k live other live")]);
    client.context.now_ms += 5;
    let mut script = session("CALL SET_other_v_PXAT_1 GET_other SWAPDB_0_1 GET_k FAIL");
    assert!(script.begin(&client).is_none());
    script.plan.widen();
    script.begin(&client).unwrap().commit().unwrap();
    assert_eq!(
        Vec::from_iter(script.plan.changes().map(|change| (change.db, change.key, change.event))),
        [(1, &b"k"[..], "expired")]
    );
    assert_eq!([0, 1].map(|db| client.databases.size(db).0), [2, 0]);
}

#[test]
fn an_undo_keeps_each_changed_value_once() {
    for store in [MemoryStore::new(), MemoryStore::new().in_place()] {
        let mut client = Client::new(Arc::new(store));
        client.batch(&[words("SETRANGE whole 9000 x"), words("SETRANGE chunks 50000 x")]);
        client.databases.set_has_events(false);
        let calls = " SETBIT_whole_7_1 SETBIT_chunks_7_1 SETBIT_whole_7_0 SETBIT_chunks_7_0 SETBIT_chunks_9_1";
        let mut script = session(format!("CALL{} FAIL", calls.repeat(400)).leak());
        let run = || {
            script.begin(&client).unwrap().commit().unwrap();
        };
        let peak = allocation_counter::measure(run).bytes_max;
        assert!(peak < 1 << 20, "{peak} bytes");
        assert_eq!(["whole", "chunks"].map(|key| client.run(&["BITCOUNT", key])), [":4\n", ":4\n"]);
        assert!(client.databases.check().unwrap().is_empty());
    }
}

#[test]
fn eviction_tolerates_locked_keys_and_oversized_values() {
    let mut client = Client::new(Arc::new(MemoryStore::new()));
    client.run(&["SET", "k", &"x".repeat(90_000)]);
    let bytes = client.databases.counted_bytes();
    let policy = eviction::Policy { by: eviction::By::LastUse, volatile: false };
    client.databases.set_max_memory(eviction::MaxMemory { bytes, policy, samples: 5, ..Default::default() });
    let evict = |incoming_bytes| {
        client.databases.try_evict(client.context, incoming_bytes, incoming_bytes, &mut |_| ()).unwrap()
    };
    assert_eq!((evict(bytes + 1), client.databases.size(0).0), (Some(db::Eviction::Nothing), 1));
    assert!(session("GET k").begin(&client).is_some_and(|_running| evict(1000).is_none()));
    assert_eq!(evict(1000), Some(db::Eviction::Enough));
}

/// Uses enough keys to cause collisions in the lock table's words.
#[test]
fn a_slow_request_holds_only_its_own_keys() {
    let keys = |prefix: &str| (0..3000).map(|number| format!(" {prefix}{number} v")).collect::<String>();
    let client = with_bug("");
    let mut slow = session(format!("MSET{}", keys("held")).leak());
    let _running = slow.begin(&client).unwrap();

    assert!(try_run(&client, format!("MSET{}", keys("other")).leak()));
    assert!(!try_run(&client, "GET held1234"));
}

#[test]
fn a_script_can_access_its_keys_while_others_are_in_use() {
    let words = |prefix: &str| (0..3000).map(|number| format!(" {prefix}{number}")).collect::<String>();
    let client = with_bug("");
    let mut script = session(format!("CALL{}", words("INCR_job")).leak());
    let mut batch = client.databases.begin(&mut script.plan, client.context);
    batch.read_clock(true, &|| START_MS * 1000);

    assert!(try_run(&client, format!("MGET{}", words("page")).leak()));
    assert_eq!(execute(&mut batch, &script.args), Executed::Done);
}

#[test]
fn a_batch_is_extended_by_free_keys_only() {
    let client = with_bug("");
    let mut other = session("MGET read");
    let _reading = other.begin(&client).unwrap();
    let mut first = session("GET a");
    let mut held = client.databases.try_hold(&mut first.plan).unwrap();

    let mut extend = |request| {
        let args = split(request);
        client.databases.try_extend(&mut held, &mut first.plan, command(&args).1, &args)
    };
    let requests = ["SET a 1", "SET b 1", "GET read", "SET read 1", "CALL GET_a", "FLUSHDB"];
    assert_eq!(requests.map(&mut extend), [true, true, true, false, false, false]);
    assert_eq!(["GET a", "GET b", "GET read"].map(|request| try_run(&client, request)), [false, false, true]);

    drop(held);
    assert!(try_run(&client, "MSET a 2 b 2"));
}
