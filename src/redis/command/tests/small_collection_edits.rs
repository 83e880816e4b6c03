//! Tests that edits to small on-disk collections write little data and give the same replies as packed collections.

use super::*;
use crate::command::testing::Counted;
use aidb_engine::base::hash::scatter;

/// Each case has the command that creates a collection, the argument template for member number `#`, and a member count
/// at which the collection takes kilobytes but is still packed.
const COLLECTIONS: [(&str, &str, u64); 6] = [
    ("HSET", "/page/of/the/site/# 0", 400),
    ("HSET", "field:# twenty-bytes-of-text", 400),
    ("SADD", "member/of/the/set/#", 120),
    ("SADD", "1000000#", 400),
    ("ZADD", "# member/of/the/set/#", 120),
    ("RPUSH", "element/of/the/list/#", 60),
];

fn create_request(command: &str, member: &str, size: u64) -> String {
    let members: Vec<String> = (0..size).map(|at| member.replace('#', &(at * 7 % size).to_string())).collect();
    format!("{command} k {}", members.join(" "))
}

/// Builds a request that makes a small edit to an existing or new member.
fn small_change(command: &str, member: &str, size: u64, step: u64) -> String {
    let words = member.replace('#', &(scatter(step / 2) % (size + 5)).to_string());
    let name = words.split(' ').max_by_key(|word| word.len()).unwrap();
    match (command, step % 4) {
        ("HSET", 0) if member.ends_with(" 0") => format!("HDEL k {name}"),
        ("HSET", _) if !member.ends_with(" 0") => {
            let field = scatter(step) % size;
            format!("HSET k field:{field} {:020}", scatter(step + 1_000_000))
        }
        ("HSET", _) => format!("HINCRBY k {name} 99"),
        ("SADD", 0 | 2) => format!("SREM k {name}"),
        ("ZADD", 0) => format!("ZREM k {name}"),
        ("ZADD", _) => format!("ZINCRBY k 9 {name}"),
        ("RPUSH", 0) => "LPOP k".to_owned(),
        ("RPUSH", 1) => format!("LSET k {} {words}", step % 50),
        ("RPUSH", 2) => "LMOVE k k LEFT RIGHT".to_owned(),
        _ => format!("{command} k {words}"),
    }
}

fn full_reads(command: &str) -> &'static [&'static str] {
    match command {
        "HSET" => &["HGETALL k", "HSCAN k 0", "HLEN k", "OBJECT ENCODING k"],
        "SADD" => &["SMEMBERS k", "SSCAN k 0", "SCARD k", "SUNION k nothing", "OBJECT ENCODING k"],
        "ZADD" => &["ZRANGE k 0 -1 WITHSCORES", "ZSCAN k 0", "ZCARD k", "OBJECT ENCODING k"],
        _ => &["LRANGE k 0 -1", "LLEN k", "OBJECT ENCODING k"],
    }
}

/// Returns an in-memory client, whose collections stay packed.
fn in_memory() -> Client {
    Client::new(Arc::new(MemoryStore::new().in_place()))
}

fn send(client: &mut Client, request: &str) -> String {
    client.run(&request.split(' ').collect::<Vec<_>>())
}

/// Sends a request to both the on-disk and the in-memory client, and describes any difference in their replies.
fn compare(clients: &mut [Client; 2], request: &str) -> Option<String> {
    let [on_disk, packed] = clients.each_mut().map(|client| send(client, request));
    (on_disk != packed).then(|| format!("{request}: {on_disk} instead of {packed}"))
}

/// Applies the same edits on disk and in memory. Returns the first mismatch or invariant violation.
fn first_difference(bug: &'static str, (command, member, size): (&str, &str, u64)) -> Option<String> {
    let mut clients = [Client::new(TestStore::as_on_disk(bug)), in_memory()];
    let changes = (0..150).map(|step| small_change(command, member, size, step));
    for (step, change) in [create_request(command, member, size)].into_iter().chain(changes).enumerate() {
        if let Some(difference) = compare(&mut clients, &change) {
            return Some(difference);
        }
        if step >= 4 && step % 21 != 0 {
            continue;
        }

        let problem = clients[0].databases.check().unwrap().pop();
        let problem = problem.or_else(|| full_reads(command).iter().find_map(|read| compare(&mut clients, read)));
        if let Some(problem) = problem {
            return Some(format!("after {change}: {problem}"));
        }
    }
    None
}

#[test]
fn every_encoding_replies_like_a_packed_collection() {
    for collection in COLLECTIONS {
        assert_eq!(first_difference("", collection), None);
    }
}

#[test]
fn planted_encoding_bugs_are_found() {
    for bug in ["cmd_patch_forgotten", "cmd_older_patches_forgotten"] {
        assert!(first_difference(bug, COLLECTIONS[1]).is_some(), "{bug}");
    }
}

#[test]
fn small_edits_average_at_most_400_bytes_plus_one_rewrite() {
    for (command, member, size) in COLLECTIONS {
        let mut client = Counted::new();
        let packed_bytes = client.words(&create_request(command, member, size)).1.bytes;
        let written: Vec<u64> =
            (0..400).map(|step| client.words(&small_change(command, member, size, step)).1.bytes).collect();

        let mean = written[1..].iter().sum::<u64>() / 399;
        assert!(mean <= 400, "{command} {member}: {mean} bytes");
        let first: u64 = written[..10].iter().sum();
        assert!(
            first <= packed_bytes + 10 * 400,
            "{command} {member}: {first} bytes for ten changes of {packed_bytes}"
        );
    }
}

#[test]
fn full_reads_take_at_most_three_lookups_after_any_edits() {
    for (command, member, size) in COLLECTIONS {
        let mut client = Counted::new();
        client.words(&create_request(command, member, size));
        for step in 0..150 {
            client.words(&small_change(command, member, size, step));
            if step % 7 != 0 {
                continue;
            }
            let [gets, walks, ..] = client.cost(full_reads(command)[0]);
            assert!(gets <= 3 && walks == 0, "{command} {member} after {step} changes: {gets} gets, {walks} walks");
        }

        // The element count is stored in the record.
        let count = full_reads(command).iter().find(|read| read.contains("LEN") || read.contains("CARD"));
        assert_eq!(client.cost(count.unwrap()), [1, 0, 0, 0]);

        // Copying writes a single record, and deleting the original needs no range delete.
        let read = full_reads(command)[0];
        let before = client.words(read).0;
        assert_eq!(client.words("COPY k copy").1.puts, 1);
        let (_, deletion) = client.words("DEL k");
        assert_eq!([deletion.walks, deletion.ranges], [0, 0]);
        client.words("RENAME copy k");
        assert_eq!(client.words(read).0, before);
        client.check();
    }
}

#[test]
fn an_out_of_line_value_expires_without_a_range_delete() {
    let text = ("SET", "#text", 1);
    for (command, member, size) in COLLECTIONS.into_iter().chain([text]) {
        let mut client = Counted::new();
        client.words(&create_request(command, member, size).replace("0text", &"text".repeat(1000)));
        client.words("PEXPIRE k 5000");
        client.words("PEXPIRE k 6000");

        client.context.now_ms += 6000;
        let (reply, cost) = client.words("EXISTS k");
        assert_eq!((&reply[..], cost.ranges), (":0\r\n", 0), "{command}");
        client.check();
    }
}

#[test]
fn repeated_expire_or_rename_does_not_rewrite_the_value() {
    let text = ("SET", "#text", 1);
    for (command, member, size) in COLLECTIONS.into_iter().chain([text]) {
        let create = create_request(command, member, size).replace("0text", &"text".repeat(1000));
        let read = if command == "SET" { "GET k" } else { full_reads(command)[0] };
        for changes in [["PEXPIRE k 5000", "PEXPIRE k 6000"], ["RENAME k other", "RENAME other k"]] {
            let mut client = Counted::new();
            client.words(&create);
            let before = client.words(read).0;

            let written: Vec<u64> = changes.repeat(3).into_iter().map(|change| client.words(change).1.bytes).collect();
            assert!(written[2..].iter().all(|bytes| *bytes < 250), "{command} {member}, {changes:?}: {written:?}");
            assert_eq!(client.words(read).0, before);
            client.words("COPY k copy");
            client.check();
            client.words("DEL k copy");
            client.check();
        }
    }
}

#[test]
fn setting_a_ttl_once_keeps_a_collection_in_its_record() {
    let mut client = Counted::new();
    client.words(&create_request("HSET", "field/of/the/hash/# value", 120));
    client.words("PEXPIRE k 5000");
    assert_eq!(client.cost("HGETALL k"), [1, 0, 0, 0]);

    // A large edit moves the value back into its record.
    client.words("HSET k field/of/the/hash/1 other");
    assert_eq!(client.cost("HGETALL k"), [2, 0, 0, 0]);
    client.words(&create_request("HSET", "field/of/the/hash/# quite-another-text", 120));
    assert_eq!(client.cost("HGETALL k"), [1, 0, 0, 0]);
    client.check();
}

#[test]
fn fields_expire_in_every_encoding() {
    for edits in [0, 1, 60] {
        let mut clients = [Client::new(TestStore::as_on_disk("")), in_memory()];
        let replies = clients.each_mut().map(|client| {
            send(client, &create_request("HSET", "field/of/the/hash/# value", 100));
            for step in 0..edits {
                send(client, &format!("HSET k field/of/the/hash/{step} quite-another-text"));
            }

            for (field, millis) in [(3, 10), (4, 10), (50, 20), (3, 30)] {
                send(client, &format!("HPEXPIRE k {millis} FIELDS 1 field/of/the/hash/{field}"));
            }
            [0; 3].map(|_| {
                client.context.now_ms += 10;
                let reply = send(client, "HGETALL k");
                assert_eq!(client.databases.check().unwrap(), Vec::<String>::new());
                reply
            })
        });
        assert_eq!(replies[0], replies[1], "after {edits} edits");
    }
}

#[test]
fn an_emptied_collection_leaves_no_base() {
    for (create, empty) in [
        (COLLECTIONS[2], "SPOP k 500"),
        (COLLECTIONS[4], "ZPOPMIN k 500"),
        (COLLECTIONS[4], "ZREMRANGEBYRANK k 0 -1"),
        (COLLECTIONS[5], "LPOP k 500"),
        (COLLECTIONS[5], "LTRIM k 1 0"),
    ] {
        let mut client = Counted::new();
        client.words(&create_request(create.0, create.1, create.2));
        client.words("RENAME k other");
        client.words("RENAME other k");
        let usage: u64 = client.words("MEMORY USAGE k SAMPLES 1").0[1..].trim().parse().unwrap();
        assert!((1300..5000).contains(&usage), "{usage}");

        client.words(empty);
        assert_eq!(client.words("EXISTS k").0, ":0\r\n");
        client.check();
    }
}
