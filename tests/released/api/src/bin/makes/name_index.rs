//! Servers that were killed with a complete name index, and while building one.

use crate::forms::each;
use crate::nodes::steps;
use crate::stores::{Maker, SMALL};
use crate::types::{Command, words};
use aidb::{DB, Options};
use aidb_released::Failure;
use aidb_released::name_index::{FILE, PREFIX, check_ready};
use aidb_released::nodes::take_ports;
use aidb_released::server::{PATIENCE, contents, soon};
use std::time::Instant;

const INDEXED: [&str; 2] = ["--name-index", "yes"];
const GROUPS: u64 = 50;
/// Changes that the index has to follow.
const CHANGES: [&str; 7] = [
    "DEL indexed:1:1",
    "RENAME indexed:2:1 indexed:3:renamed",
    "HSET indexed:4:hash field value",
    "EXPIREAT indexed:5:1 4102444800",
    "MOVE indexed:6:1 2",
    "COPY indexed:7:1 indexed:7:copy",
    "SWAPDB 0 3",
];

fn groups(keys: u64) -> Vec<Command> {
    (0..GROUPS).map(|group| words(&format!("MSET {}", each(keys, |n| format!("{PREFIX}{group}:{n} v"))))).collect()
}

impl Maker<'_> {
    pub fn name_index(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        self.name_index_ready()?;
        self.name_index_building()
    }

    fn name_index_ready(&self) -> Result<(), Failure> {
        let mut scene = self.scene("server", "name-index")?;
        let server = scene.single(&[SMALL, INDEXED].concat())?;
        soon(|| check_ready(&server[0]))?;
        scene.send(&server, [groups(20), CHANGES.map(words).into(), steps(0..100), groups(10)].concat())?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
        Ok(std::fs::write(scene.case.join(FILE), "ready")?)
    }

    fn name_index_building(&self) -> Result<(), Failure> {
        const KEYS: u64 = 10_000;
        let mut scene = self.scene("server", "name-index-building")?;
        let mut server = scene.single(&SMALL)?;
        scene.send(&server, groups(KEYS / GROUPS))?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;

        // Poll without pausing, because the build slows down while commands arrive.
        let (mut client, begun) = (server[0].client()?, Instant::now());
        client.ask(&["CONFIG", "SET", "name-index", "yes"])?;
        while client.field("INFO disk", "aidb_name_index_percent")?.parse::<u8>()? < 30 && begun.elapsed() < PATIENCE {}
        server[0].kill()?;

        // The engine has each name once in its record, and once more if it is indexed.
        let mut names = 0;
        for key in DB::open_read_only(scene.case.join("data"), Options::default())?.iter().keys() {
            names += u64::from(String::from_utf8_lossy(&key?).contains(PREFIX));
        }
        if names <= KEYS || names >= 2 * KEYS {
            return Err(format!("the kill missed the build, with {names} names for {KEYS} keys; try again").into());
        }
        std::fs::write(scene.case.join("flags"), [SMALL, INDEXED].concat().join("\n"))?;
        Ok(std::fs::write(scene.case.join(FILE), "building")?)
    }
}
