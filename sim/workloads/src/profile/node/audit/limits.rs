//! Lowers a limit until the server exceeds it, and then lifts it again.
//!
//! **Invariant:** while a limit is exceeded, the server rejects the work that it covers, serves other work, and says so
//! in its readiness probe or a counter. Afterwards it serves everything. **Tripped by** `server_ready_without_replicas`.

use super::{Audit, AuditResult, expect_equal, expect_within};
use crate::profile::node::disks::SECOND;

const WRITE: &str = "set audit.text text";
const READ: &str = "get audit.text";
const OUTPUT_LIMIT: &str = "client-output-buffer-limit";

/// A setting, a low value for it, and the check of its effect.
type LimitCheck = (&'static str, &'static str, fn(&mut Audit<'_>) -> AuditResult);

const LIMITS: [LimitCheck; 12] = [
    ("maxclients", "2", too_many_clients),
    ("min-replicas-to-write", "1", |audit| rejected_writes(audit, "-NOREPLICAS")),
    ("maxmemory", "1", |audit| rejected_writes(audit, "-OOM")),
    ("requirepass", "secret", password),
    ("timeout", "1", waiting_clients),
    ("proto-max-bulk-len", "1mb", |audit| long_request(audit, 0)),
    ("client-query-buffer-limit", "1mb", |audit| long_request(audit, 1_200_000)),
    (OUTPUT_LIMIT, "pubsub 50000 0 0", slow_subscriber),
    (OUTPUT_LIMIT, "pubsub 0 50000 1", slow_subscriber),
    (OUTPUT_LIMIT, "normal 50000 0 0", slow_reader),
    (OUTPUT_LIMIT, "normal 0 50000 1", slow_reader),
    ("latency-monitor-threshold", "50", slow_command),
];

pub(super) fn check(audit: &mut Audit<'_>) -> AuditResult {
    audit.operator.run(WRITE)?;
    audit.set("maxmemory-policy", "noeviction")?;
    for _ in 0..2 {
        let (name, low, check_effect) = audit.random.pick(&LIMITS);
        // On disk, `maxmemory` only sizes the caches.
        if name == "maxmemory" && !audit.is_in_memory() {
            continue;
        }

        await_clients(audit, "connected_clients", 1)?;
        let previous = audit.operator.list(&format!("config get {name}"))?.pop().unwrap_or_default();
        audit.set(name, low)?;
        check_effect(audit).map_err(|reason| format!("with {name} {low}, {reason}"))?;
        audit.set(name, &previous)?;
        audit.eventually(|audit| {
            audit.connect()?.expect(WRITE, "OK")?;
            audit.expect_probe(audit.node, "/readyz", true)
        })?;
    }
    paused_writes(audit)
}

fn await_clients(audit: &mut Audit<'_>, gauge: &str, count: u64) -> AuditResult {
    audit.eventually(|audit| expect_equal(gauge, audit.operator.number("clients", gauge)?, count))
}

fn too_many_clients(audit: &mut Audit<'_>) -> AuditResult {
    let before = audit.operator.number("stats", "rejected_connections")?;
    let mut admitted = audit.connect()?;
    admitted.expect(READ, "text")?;
    audit.connect()?.expect_next("a connection over the limit", "-ERR")?;
    expect_equal("rejected_connections", audit.operator.number("stats", "rejected_connections")?, before + 1)?;
    audit.expect_probe(audit.node, "/readyz?clients", false)
}

fn serves_only_reads(audit: &mut Audit<'_>) -> AuditResult {
    audit.operator.expect(READ, "text")?;
    audit.expect_probe(audit.node, "/readyz?reads", true)?;
    audit.expect_probe(audit.node, "/healthz", true)?;
    audit.eventually(|audit| audit.expect_probe(audit.node, "/readyz", false))
}

fn rejected_writes(audit: &mut Audit<'_>, error: &str) -> AuditResult {
    audit.eventually(|audit| audit.operator.expect(WRITE, error))?;
    serves_only_reads(audit)
}

fn paused_writes(audit: &mut Audit<'_>) -> AuditResult {
    let mut writer = audit.connect()?;
    audit.operator.run("client pause 600000 write")?;
    writer.send(WRITE);
    await_clients(audit, "blocked_clients", 1)?;
    serves_only_reads(audit)?;
    audit.operator.run("client unpause")?;
    writer.expect_next("a paused write", "OK")?;
    await_clients(audit, "blocked_clients", 0)
}

fn password(audit: &mut Audit<'_>) -> AuditResult {
    let mut peer = audit.connect()?;
    for (request, reply) in
        [("hello 3", "-NOAUTH"), ("auth wrong", "-WRONGPASS"), ("auth secret", "OK"), ("reset", "RESET")]
    {
        peer.expect(request, reply)?;
        peer.expect(READ, if reply == "OK" { "text" } else { "-NOAUTH" })?;
    }
    Ok(())
}

/// Checks that the idle timeout spares active, blocked and subscribed clients.
fn waiting_clients(audit: &mut Audit<'_>) -> AuditResult {
    let mut subscriber = audit.connect()?;
    subscriber.run("subscribe audit.a")?;
    let mut blocked = audit.connect()?;
    blocked.send("blpop audit.empty 0");
    let _idle = audit.connect()?;
    for _ in 0..8 {
        audit.client.env.sleep(SECOND / 2);
        audit.operator.run("ping")?;
    }
    await_clients(audit, "connected_clients", 3)
}

/// Announces a 2 MB argument and sends the first `bytes` of it.
fn long_request(audit: &mut Audit<'_>, bytes: usize) -> AuditResult {
    let mut peer = audit.connect()?;
    peer.send_bytes(&[b"*2\r\n$4\r\necho\r\n$2000000\r\n".to_vec(), vec![b'x'; bytes]].concat());
    peer.expect_closed("an oversized request")
}

fn output_overflows(audit: &mut Audit<'_>) -> AuditResult<u64> {
    audit.operator.number("stats", "client_output_buffer_limit_disconnections")
}

fn slow_subscriber(audit: &mut Audit<'_>) -> AuditResult {
    let before = output_overflows(audit)?;
    let mut subscriber = audit.connect()?;
    subscriber.run("subscribe audit.a")?;
    let request = format!("publish audit.a {}", "x".repeat(40_000));
    audit.eventually(|audit| audit.operator.expect(&request, "0"))?;
    expect_within("the number of slow clients", output_overflows(audit)?, before + 1..)
}

fn slow_reader(audit: &mut Audit<'_>) -> AuditResult {
    let before = output_overflows(audit)?;
    let mut reader = audit.connect()?;
    reader.send(&format!("echo {}", "x".repeat(250_000)));
    audit.eventually(|audit| expect_within("the number of slow clients", output_overflows(audit)?, before + 1..))?;
    reader.expect_closed("its output limit")
}

fn slow_command(audit: &mut Audit<'_>) -> AuditResult {
    audit.operator.run("latency reset")?;
    audit.operator.run("debug sleep 0.1")?;
    expect_within("the number of latency spikes", audit.operator.list("latency history command")?.len() as u64, 1..)?;
    audit.operator.expect("latency reset command", "1")
}
