//! A `maxdisk` cache that has been full, so that its tables are divided into slices.

use crate::forms::{each, long};
use crate::stores::Maker;
use crate::types::words;
use aidb::{DB, Options};
use aidb_released::Failure;
use aidb_released::nodes::take_ports;
use aidb_released::server::contents;

const FLAGS: [&str; 6] = ["--maxdisk", "8mb", "--maxmemory-policy", "volatile-lru", "--compression", "none"];
const VOLATILE_KEYS: u64 = 20_000;

impl Maker<'_> {
    pub fn sliced(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "sliced-cache")?;
        let mut server = scene.single(&FLAGS)?;
        let persistent = |keys, bytes| (0..keys).map(|n| words(&format!("SET kept:{n} {}", long(n, bytes)))).collect();
        scene.send(&server, persistent(4000, 500))?;

        // Only these keys can be evicted. Deleting the survivors makes the contents predictable.
        let mut client = server[0].client()?;
        for n in 0..VOLATILE_KEYS {
            client.ask(&words(&format!("SET volatile:{n} {} EX 86400", long(n, 500))))?;
        }
        if client.field("INFO stats", "evicted_keys")? == "0" {
            return Err("the cache has evicted nothing".into());
        }
        client.ask(&words(&format!("DEL {}", each(VOLATILE_KEYS, |n| format!("volatile:{n}")))))?;
        scene.send(&server, persistent(1500, 400))?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
        server[0].kill()?;

        let levels = DB::open_read_only(scene.case.join("data"), Options::default())?.statistics().levels;
        match &levels.iter().map(|level| level.files).collect::<Vec<_>>()[..] {
            [(2..), between @ .., (2..)] if between.iter().all(|files| *files == 0) => Ok(()),
            files => Err(format!("the cache is not sliced: its levels have {files:?} tables").into()),
        }
    }
}
