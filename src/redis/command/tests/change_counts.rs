//! Tests the number of changes that commands count toward save points.

use super::*;
use crate::command::Outcome;
use crate::command::db::Ctx;

fn total(client: &Client) -> u64 {
    client.databases.stats().changes.load(Ordering::Relaxed)
}

/// Runs a request and returns the number of changes that it counted.
fn counted(client: &Client, protocol: Protocol, request: &str) -> u64 {
    let before = total(client);
    let reply = client.databases.reply_to(client.context, 0, protocol, &split(request));
    assert!(!reply.starts_with(b"-"), "{request}: {}", reply.escape_ascii());
    total(client) - before
}

#[test]
fn commands_count_as_in_redis() {
    let script = std::fs::read_to_string(scripts_dir().join("change_counts.txt")).unwrap();
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let dir = tempfile::tempdir().unwrap();
        for client in [memory(), engine(&dir)] {
            for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
                let (expected, request) = line.split_once(' ').unwrap();
                assert_eq!(counted(&client, protocol, request).to_string(), expected, "{request}");
            }
        }
    }
}

#[test]
fn removals_count_every_element_at_any_size() {
    let dir = tempfile::tempdir().unwrap();
    for client in [memory(), engine(&dir)] {
        for size in [2, 90, 2000] {
            for (add, item, remove) in [
                ("RPUSH key", "#", "LTRIM key # -1"),
                ("RPUSH key", "#", "LMPOP 1 key LEFT COUNT #"),
                ("SADD key", "m#", "SPOP key #"),
                ("ZADD key", "# m#", "ZPOPMIN key #"),
            ] {
                let requests = [&numbered(add, size + 1, item), &remove.replace('#', &size.to_string()), "DEL key"];
                let counts = requests.map(|request| counted(&client, Protocol::Resp3, request) as usize);
                assert_eq!(counts, [size + 1, size, 1], "{remove}");
            }
        }
    }
}

#[test]
fn a_script_counts_the_calls_that_it_does_not_roll_back() {
    fn call(ctx: &mut Ctx<'_>, request: &str, out: &mut Encoder) -> Outcome {
        let args = split(request);
        let spec = called(&args).unwrap();
        ctx.call(spec.run, spec, &args, out)
    }
    let script: CommandFn = |ctx, _, out| {
        call(ctx, "RPUSH key a b", out)?;
        let savepoint = ctx.mark();
        call(ctx, "RPUSH key c d e f", out)?;
        ctx.undo_to(savepoint);
        call(ctx, "LSET key 0 g", out)
    };

    let mut client = memory();
    let args = split("DEL key");
    let mut batch = client.databases.begin(client.plan.only(&[&args]), client.context);
    assert_eq!(batch.execute(0, script, called(&args).unwrap(), &args, &mut Encoder::default()), Executed::Done);
    batch.commit().unwrap();
    assert_eq!(total(&client), 3);
}

#[test]
fn each_written_document_counts() {
    assert_eq!(counted(&memory(), Protocol::Resp2, "JSON.MSET a $ 1 b $ 2 c $ 3"), 3);
}
