//! Sends random requests with known outcomes, and checks everything that counts, logs or announces them.
//!
//! **Tripped by** `server_denials_uncounted`.

use super::probe::flatten;
use super::{Audit, AuditResult, attribute, expect_equal, expect_field, expect_within};
use crate::profile::node::client::{command, count_field, encode, field};
use std::collections::BTreeMap;

const REQUESTS_PER_AUDIT: u64 = 16;
/// The size from which `COMMANDLOG` records a request, which divides [`REQUESTS`] about evenly.
const LARGE_REQUEST_BYTES: usize = 32;

/// A request, its reply, and the counter that it increments.
type CountedRequest = (&'static str, &'static str, &'static str);

const REQUESTS: [CountedRequest; 11] = [
    ("get audit.text", "text", "keyspace_hits"),
    ("strlen audit.text", "4", "keyspace_hits"),
    ("get audit.missing", "nil", "keyspace_misses"),
    ("set audit.text text", "OK", ""),
    ("echo text", "text", ""),
    ("lpush audit.text 1", "-WRONGTYPE", ""),
    ("select 99", "-ERR", ""),
    ("auth auditor wrong", "-WRONGPASS", "acl_access_denied_auth"),
    ("time", "-NOPERM", "acl_access_denied_cmd"),
    ("get other", "-NOPERM", "acl_access_denied_key"),
    ("publish other text", "-NOPERM", "acl_access_denied_channel"),
];

fn is_executed((_, reply, _): &CountedRequest) -> bool {
    *reply != "-NOPERM"
}

fn name_of(request: &str) -> &str {
    request.split(' ').next().unwrap_or_default()
}

fn redacted(request: &str) -> &str {
    if name_of(request) == "auth" { "auth (redacted) (redacted)" } else { request }
}

pub(super) fn check_requests(audit: &mut Audit<'_>) -> AuditResult {
    let log_len = audit.random.pick(&[3, 100]);
    audit.operator.run(&format!(
        "config set slowlog-log-slower-than 0 slowlog-max-len {log_len} acllog-max-len 10 latency-tracking yes \
         commandlog-request-larger-than {LARGE_REQUEST_BYTES} commandlog-large-request-max-len 100"
    ))?;
    audit.operator.run("acl setuser auditor reset on >secret ~audit.* +@all -time")?;
    audit.operator.run("set audit.text text")?;
    let mut peer = audit.connect()?;
    peer.run("auth auditor secret")?;
    let mut monitor = audit.connect()?;
    monitor.run("monitor")?;
    for reset in ["acl log reset", "slowlog reset", "commandlog reset large-request", "config resetstat"] {
        audit.operator.run(reset)?;
    }

    peer.sent_bytes = 0;
    audit.operator.sent_bytes = 0;
    let sent: Vec<CountedRequest> = (0..REQUESTS_PER_AUDIT).map(|_| audit.random.pick(&REQUESTS)).collect();
    for pipeline in sent.chunks(audit.random.pick(&[1, 4])) {
        peer.send_bytes(&encode(&Vec::from_iter(pipeline.iter().map(|(request, ..)| command(request)))));
        for (request, reply, _) in pipeline {
            peer.expect_next(request, reply)?;
        }
    }

    let executed: Vec<&str> = sent.iter().filter(|sent| is_executed(sent)).map(|(request, ..)| *request).collect();
    for request in &executed {
        let line = flatten(&monitor.read("MONITOR")?).replace('"', "");
        expect_equal("a line from MONITOR", line.split("] ").nth(1), Some(redacted(request)))?;
    }
    let logged = [&["slowlog reset", "commandlog reset large-request", "config resetstat"], &executed[..]].concat();
    check_log(audit, "slowlog get -1", logged.iter().copied().rev().take(log_len))?;

    let info = audit.operator.text("info stats commandstats errorstats latencystats")?;
    check_counters(&info, &sent)?;
    expect_field(&info, "total_net_input_bytes", peer.sent_bytes + audit.operator.sent_bytes)?;

    let logged = [&logged[1..], &["slowlog get -1", "info stats commandstats errorstats latencystats"]].concat();
    let large = logged.into_iter().filter(|request| encode(&[command(request)]).len() >= LARGE_REQUEST_BYTES);
    check_log(audit, "commandlog get -1 large-request", large.rev())?;
    check_acl_log(audit, &sent)?;

    audit.connect()?.run("ping")?;
    expect_field(&audit.operator.text("info stats")?, "total_connections_received", 1)?;
    audit.eventually(|audit| {
        expect_within("the command rate", audit.operator.number("stats", "instantaneous_ops_per_sec")?, 1..)
    })
}

fn check_counters(info: &str, sent: &[CountedRequest]) -> AuditResult {
    let count =
        |is_counted: &dyn Fn(&CountedRequest) -> bool| sent.iter().filter(|sent| is_counted(sent)).count() as u64;
    let part = |name: &str, part| attribute(field(info, name), part).parse().unwrap_or(0);
    for (request, reply, counter) in REQUESTS {
        if !counter.is_empty() {
            expect_field(info, counter, count(&|sent| sent.2 == counter))?;
        }
        if let Some(code) = reply.strip_prefix('-') {
            let name = format!("errorstat_{code}");
            expect_equal(&name, part(&name, "count"), count(&|sent| sent.1 == reply))?;
        }

        let name = name_of(request);
        let calls = count(&|sent| name_of(sent.0) == name && is_executed(sent));
        let rejected = count(&|sent| name_of(sent.0) == name) - calls;
        let failed = count(&|sent| name_of(sent.0) == name && sent.1.starts_with('-')) - rejected;
        let row = format!("cmdstat_{name}");
        let reported = ["calls", "rejected_calls", "failed_calls"].map(|name| part(&row, name));
        expect_equal(&row, reported, [calls, rejected, failed])?;
        expect_equal("the presence of percentiles", info.contains(&format!("percentiles_usec_{name}:")), calls > 0)?;
    }

    expect_field(info, "total_error_replies", count(&|sent| sent.1.starts_with('-')))?;
    // The operator has sent two more commands since the reset, including the reset itself.
    let commands = count(&is_executed) + 2..=REQUESTS_PER_AUDIT + 2;
    expect_within("total_commands_processed", count_field(info, "total_commands_processed"), commands)?;
    for name in ["total_net_output_bytes", "total_reads_processed", "total_writes_processed"] {
        expect_within(name, count_field(info, name), 1..)?;
    }
    Ok(())
}

fn check_log<'r>(audit: &mut Audit<'_>, query: &str, newest_first: impl Iterator<Item = &'r str>) -> AuditResult {
    let entries = audit.operator.run(query)?;
    let found: Vec<String> =
        entries.elements().iter().filter_map(|entry| entry.elements().get(3)).map(flatten).collect();
    expect_equal(query, found, newest_first.map(|request| redacted(request).to_owned()).collect())
}

/// Checks that `ACL LOG` has one entry for each kind of denial, with its count.
fn check_acl_log(audit: &mut Audit<'_>, sent: &[CountedRequest]) -> AuditResult {
    let mut denials = BTreeMap::new();
    for reason in sent.iter().filter_map(|(.., counter)| counter.strip_prefix("acl_access_denied_")) {
        *denials.entry(reason.replace("cmd", "command")).or_insert(0) += 1;
    }

    let entries = audit.operator.list("acl log")?;
    expect_equal("the length of ACL LOG", entries.len(), denials.len())?;
    for (reason, count) in denials {
        let start = format!("count {count} reason {reason} context toplevel");
        if !entries.iter().any(|entry| entry.starts_with(&start) && entry.contains("username auditor")) {
            return Err(format!("ACL LOG lacks a denial; {start}"));
        }
    }
    Ok(())
}

/// Writes that create a key, each with its event class. The event is named after the command.
const CREATIONS: [(&str, char); 6] = [
    ("set audit.event 1", '$'),
    ("rpush audit.event 1", 'l'),
    ("sadd audit.event 1", 's'),
    ("hset audit.event f 1", 'h'),
    ("zadd audit.event 1 m", 'z'),
    ("xadd audit.event 1-1 f 1", 't'),
];

/// Checks that a key's life is announced for exactly the enabled event classes, and to a tracking client's redirect.
pub(super) fn check_events(audit: &mut Audit<'_>) -> AuditResult {
    let mut classes = String::new();
    for class in "$lshztgxn".chars() {
        if audit.random.one_in(2) {
            classes.push(class);
        }
    }
    audit.set("notify-keyspace-events", &format!("K{classes}"))?;
    audit.set("tracking-table-max-keys", "0")?;
    let mut subscriber = audit.connect()?;
    subscriber.run("subscribe __keyspace@0__:audit.event")?;
    let mut redirect = audit.connect()?;
    let mut reader = audit.connect()?;
    reader.run(&format!("client tracking on redirect {}", redirect.text("client id")?))?;
    redirect.run("subscribe __redis__:invalidate")?;

    for _ in 0..3 {
        let (request, class) = audit.random.pick(&CREATIONS);
        let mut events = vec![("new", 'n'), (name_of(request), class)];
        reader.expect("exists audit.event", "0")?;
        audit.operator.run(request)?;
        redirect.expect_next("a tracked read", "message __redis__:invalidate audit.event")?;

        if audit.random.one_in(2) || !audit.client.has_true_clock() {
            events.push(("del", 'g'));
            audit.operator.run("del audit.event")?;
        } else {
            events.extend([("expire", 'g'), ("expired", 'x')]);
            let before = audit.operator.number("stats", "expired_keys")?;
            audit.operator.run("pexpire audit.event 5")?;
            audit.eventually(|audit| {
                expect_equal(
                    "the key's presence",
                    audit.client.shared.with(|state| state.model.stores("audit.event")),
                    false,
                )?;
                expect_within("expired_keys", audit.operator.number("stats", "expired_keys")?, before + 1..)
            })?;
        }

        for (event, _) in events.into_iter().filter(|(_, class)| classes.contains(*class)) {
            subscriber
                .expect_next("a keyspace subscription", &format!("message __keyspace@0__:audit.event {event}"))?;
        }
        subscriber.expect("ping last", "pong last")?;
    }
    Ok(())
}
