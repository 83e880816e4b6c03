//! The data of the commands of Redis 8, and a copy that a crash has ended. These sets need a `redis-server` of 8.8 or later.

use crate::expect;
use crate::stores::{Maker, Redis, SMALL, ask, until};
use crate::types::{Command, step, words};
use aidb_released::Failure;
use aidb_released::server::contents;
use std::io::Write;

/// 2100-01-01, in milliseconds since 1970.
const FAR: u64 = 4_102_444_800_000;

/// Returns commands of Redis 8. All their keys have the hash tag `tag`.
pub fn of_redis_8(tag: &str) -> Vec<Command> {
    let entries: String = (1..=12).map(|n| format!("XADD @stream {n}-0 number {n}\n")).collect();
    let lines = format!(
        "MSETEX 2 @first 1 @second 2 PXAT {FAR}
         SET @first one IFEQ 1 KEEPTTL
         SET @second two IFNE 2
         MSET @gone x @stays x @bits abc @other bcd
         DELEX @gone IFEQ x
         DELEX @stays IFEQ y
         INCREX @bounded BYINT 9 UBOUND 7 SATURATE PXAT {FAR}
         INCREX @float BYFLOAT 0.25
         BITOP DIFF @diff @bits @other
         BITOP ONE @one @bits @other
         HSETEX @hash PXAT {FAR} FIELDS 4 a 1 b 2 c 3 d 4
         HSETEX @hash FXX KEEPTTL FIELDS 1 a one
         HGETEX @hash PERSIST FIELDS 1 b
         HGETDEL @hash FIELDS 1 c
         ZADD @left 1 a 2 b
         ZADD @right 5 b 6 c
         ZUNIONSTORE @counted 2 @left @right AGGREGATE COUNT
         {entries}XGROUP CREATE @stream readers 0 ENTRIESREAD 0
         XREADGROUP GROUP readers ada COUNT 10 STREAMS @stream >
         XCLAIM @stream readers ada 0 1-0 2-0 3-0 4-0 5-0 6-0 7-0 8-0 9-0 10-0 TIME 1700000000000 RETRYCOUNT 2 JUSTID
         XNACK @stream readers SILENT IDS 1 4-0
         XNACK @stream readers FAIL IDS 1 5-0
         XNACK @stream readers FATAL IDS 1 6-0
         XNACK @stream readers FAIL IDS 1 11-0 RETRYCOUNT 7 FORCE
         XACKDEL @stream readers ACKED IDS 1 7-0
         XDELEX @stream DELREF IDS 1 8-0
         XDELEX @stream KEEPREF IDS 1 9-0
         XTRIM @stream MINID 2 DELREF"
    );
    lines.replace('@', &format!("{{{tag}}}")).lines().map(str::trim).map(words).collect()
}

/// Asks about entries that `XNACK` has returned, and claims two of them.
const ASKED: &str = "XPENDING {early}stream readers
XPENDING {late}stream readers - 4-0 9 nobody
XCLAIM {early}stream readers bob 999999999999999 4-0 TIME 1700000001000 JUSTID
XCLAIM {late}stream readers bob 999999999999999 5-0 TIME 1700000001000 JUSTID
XACK {late}stream readers 6-0
HGETEX {early}hash PERSIST FIELDS 2 a c";

impl Maker<'_> {
    /// The same commands twice, with a flush or a rewrite of the log in between. Only the server with a snapshot is not killed.
    pub fn redis_8(&self) -> Result<(), Failure> {
        const SAVED: [&str; 4] = ["--engine", "memory", "--save", "3600 1"];
        const COMMANDS: [&str; 6] = ["--engine", "memory", "--appendonly", "yes", "--aof-use-rdb-preamble", "no"];
        for (name, flags) in [("on-disk", &SMALL[..]), ("saved", &SAVED[..]), ("logged", &COMMANDS[..])] {
            let case = self.case("server", &format!("redis-8-{name}"))?;
            let mut pair = self.pair(&case.join("data"), flags, Redis::start()?)?;
            pair.send(of_redis_8("early"))?;
            // More than a memtable holds.
            pair.send((0..8).map(|n| words(&format!("SET filler:{} {}", n % 2, "x".repeat(15_000)))))?;
            if name == "logged" {
                // A log of commands has no place for a pending entry that was deleted, also in Redis.
                pair.send([words("XACK {early}stream readers 9-0")])?;
                crate::nodes::rewrite_log(&mut pair.client)?;
            }
            pair.send(of_redis_8("late").into_iter().chain((0..60).map(step)))?;
            expect(&case, "expected.txt", &pair.contents()?)?;
            std::fs::write(case.join("flags"), flags.join("\n"))?;
            if name == "saved" {
                pair.aikv.stop()?;
                // Unsaved data is lost when the server is killed.
                ask(&case, &format!("{ASKED}\nSAVE"), &mut pair.redis.client)?;
            } else {
                pair.aikv.kill()?;
                ask(&case, ASKED, &mut pair.redis.client)?;
            }
        }
        Ok(())
    }

    /// A server that was killed when `COPY` had written a part of a large key, and its mark.
    pub fn unfinished_copy(&self) -> Result<(), Failure> {
        let case = self.case("server", "copy-killed")?;
        let mut pair = self.pair(&case.join("data"), &SMALL, Redis::start()?)?;
        pair.send((0..110).map(|n| words(&format!("HSET large {n} {}", "x".repeat(10_000)))))?;
        expect(&case, "expected.txt", &contents(&mut pair.redis.client)?)?;
        let mut script = std::net::TcpStream::connect(("127.0.0.1", pair.aikv.port))?;
        script.write_all(b"EVAL \"redis.call('COPY', KEYS[1], KEYS[2]) while true do end\" 2 large copy\r\n")?;
        until(|| Ok(pair.client.reply_to("EXISTS copy") == "-BUSY"))?;
        pair.aikv.kill()?;
        // No element of that copy may show in a later key.
        ask(&case, "EXISTS copy\nDEL large\nHSET copy a b\nCOPY copy large\nHLEN large", &mut pair.redis.client)
    }
}
