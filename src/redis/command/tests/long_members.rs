//! Tests sorted sets whose members share a prefix that is longer than their store keys.

use super::*;
use crate::command::testing::Counted;
use aidb_engine::base::hash::scatter;

const REQUESTS: &[&str] = &[
    "ZADD z $ @ $ @ $ @",
    "ZADD z 0 @ 0 @ 0 @",
    "ZREM z @ @",
    "ZPOPMIN z",
    "ZPOPMAX z 2",
    "ZRANK z @",
    "ZRANGE z # #",
    "ZREVRANGE z # #",
    "ZRANGEBYSCORE z $ 1 LIMIT # 3",
    "ZREVRANGEBYSCORE z $ 0 LIMIT # 3",
    "ZREMRANGEBYRANK z 20 21",
    "ZRANGEBYLEX z [@ + LIMIT 0 2",
    "ZLEXCOUNT z (@ [@",
];

/// Fills in scores for `$`, ranks for `#`, and members for `@`. A `~` stands for padding.
fn generate(template: &str, scores: u64, seed: &mut u64) -> String {
    let fill = |symbol| {
        *seed += 1;
        let random = scatter(*seed);
        match symbol {
            '$' => (random % scores).to_string(),
            '#' => (random % 60).to_string(),
            '@' => ["a~N", "a~N~", "a~N~", "a~N~", "bN", "c~N~", "c~N~", "bN~"][(random >> 61) as usize]
                .replace('N', &(random % 40).to_string()),
            other => other.to_string(),
        }
    };
    template.chars().map(fill).collect()
}

/// Returns whether a set with padded members replies like one with short members, and passes the consistency check.
fn agrees_with_short_members(mut long: Client, scores: u64) -> bool {
    let padding = "~".repeat(1000);
    let mut short = memory();
    let mut seed = scores << 32;
    let create = format!("ZADD z{}", " $ @".repeat(120));
    let templates = (0..scaled(120, 2000)).map(|step| REQUESTS[scatter(step) as usize % REQUESTS.len()]);
    std::iter::once(&create[..]).chain(templates).all(|template| {
        let request = generate(template, scores, &mut seed);
        let reply =
            |client: &mut Client, request: &str| String::from_utf8(client.batch(&[split(request)]).concat()).unwrap();
        let found = reply(&mut long, &request.replace('~', &padding));
        let expected = reply(&mut short, &request).replace('~', &padding);
        let is_data = |line: &&str| !line.starts_with('$');
        found.lines().filter(is_data).eq(expected.lines().filter(is_data))
    }) && long.databases.check().unwrap().is_empty()
}

#[test]
fn long_members_are_ordered_like_short_ones() {
    for scores in [1, 2] {
        assert!(agrees_with_short_members(memory(), scores));
        assert!(agrees_with_short_members(Client::new(TestStore::as_on_disk("")), scores));
    }
    assert!(!agrees_with_short_members(Client::new(TestStore::as_on_disk("cmd_run_index_stale")), 1));
}

#[test]
fn commands_read_few_members_of_a_large_run() {
    let mut client = Counted::new();
    let prefix = "p".repeat(1000);
    client.words(&format!("ZADD z{}", (0..300).map(|at| format!(" 1 {prefix}{at}")).collect::<String>()));
    for request in [
        "ZPOPMIN z",
        "ZPOPMAX z 3",
        "ZADD z 1 ~1500",
        "ZRANK z ~200",
        "ZREM z ~201",
        "ZRANGE z 150 152",
        "ZREVRANGEBYSCORE z 1 1 LIMIT 100 2",
        "ZRANGEBYLEX z [~25 + LIMIT 0 2",
        "ZREMRANGEBYRANK z 100 101",
        "ZRANDMEMBER z",
    ] {
        let [gets, _, steps, _] = client.cost(&request.replace('~', &prefix));
        assert!(gets + steps < 50, "{request}: {gets} gets, {steps} steps");
    }
    client.check();
}

#[test]
fn a_run_that_exceeds_the_memory_limit_is_indexed_after_a_restart() {
    let (mut client, store) = super::steps::stepwise();
    let prefix = "p".repeat(1100);
    client.reply(&format!("ZADD z{}", (100..250).map(|at| format!(" 1 {prefix}{at}")).collect::<String>()));
    for (request, expected) in [("ZRANK z ~177", ":77"), ("ZRANGE z 40 40", "p140"), ("ZPOPMAX z", "p249")] {
        client = Client::new(store.clone());
        client.databases.set_collected_bytes_max(50_000);
        let reply = client.run_all(&request.replace('~', &prefix));
        assert!(reply.contains(expected), "{request}: {reply}");
        client.check();
    }
}
