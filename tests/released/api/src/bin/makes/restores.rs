//! Backups with a mark that a schedule has thinned out, and a master that has restored a backup, with its replicas.

use crate::edited::{LATE, LEAVES};
use crate::expect;
use crate::nodes::{BACKLOG, address, caught_up, functions, node, steps};
use crate::settings::tell;
use crate::stores::{Maker, SMALL, until};
use crate::types::words;
use aidb_released::nodes::take_ports;
use aidb_released::server::contents;
use aidb_released::{Failure, now_ms};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const PERIOD_MS: u64 = 10_000;

impl Maker<'_> {
    /// Lists the numbers of the backups at `target`.
    fn backups_at(&self, target: &Path) -> Result<Vec<u64>, Failure> {
        let listed = Command::new(self.bin.join("aidb")).args(["backup", "list"]).arg(target).output()?;
        let number = |line: &str| line.split_once("backup ")?.1.split_once(':')?.0.parse().ok();
        Ok(String::from_utf8(listed.stdout)?.lines().filter_map(number).collect())
    }

    /// Four backups of one period, and one of the next. `backup-keep 3` has left the last three, where 0.1.1 left two.
    pub fn retention(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("repository", "thinned")?;
        let mut server = scene.start(&[node("single", 0, &[&["--backup-target", "backups"]])])?;
        scene.edit(&server, "a", &LATE, LEAVES)?;
        scene.send(&server, functions())?;
        scene.add_users(&mut server, "")?;

        std::thread::sleep(Duration::from_millis(PERIOD_MS - now_ms() % PERIOD_MS));
        for number in 1..=4 {
            scene.send(&server, vec![words(&format!("HSET {{a}}hash:{} backup {number}", LATE[0]))])?;
            scene.back_up(&server, number)?;
        }
        scene.send(&server, steps(0..30))?;
        let told = scene.told()?;
        expect(&scene.case, "expected-5.txt", &told)?;

        let schedule = format!("CONFIG SET backup-keep 3 backup-every {}s", PERIOD_MS / 1000);
        let mut client = server[0].client()?;
        tell(&mut client, &schedule)?;
        until(|| Ok(client.field("INFO", "aidb_backup_number")? == "5"))?;
        let target = scene.case.join("backups");
        until(|| Ok(self.backups_at(&target)? == [3, 4, 5]))?;
        server.remove(0).stop()?;

        for number in 1..=2 {
            std::fs::remove_file(scene.case.join(format!("expected-{number}.txt")))?;
        }
        std::fs::remove_dir_all(scene.case.join("data"))?;
        Ok(std::fs::rename(target, scene.case.join("data"))?)
    }

    /// A master that has gone back to a backup. Its replica `ahead` has later writes, and refuses its copy. The others have taken one:
    /// `behind` has missed the last writes, and `diverged` has had one of its own since.
    pub fn restored_master(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("replication", "restored")?;
        let of = address(0).replace(':', " ");
        let replica = |name, number| node(name, number, &[&SMALL, &["--replicaof", &of]]);
        let replicas = [replica("behind", 1), replica("diverged", 2), replica("ahead", 3)];
        let master = [node("master", 0, &[&BACKLOG, &SMALL])];

        let server = scene.start(&[node("master", 0, &[&BACKLOG, &["--backup-target", "backups"]])])?;
        let mut servers = scene.start(&replicas)?;
        scene.edit(&server, "a", &LATE, LEAVES)?;
        tell(&mut server[0].client()?, "BACKUP")?;
        scene.send(&server, vec![words("SET later lost")])?;
        caught_up(&server[0], &servers)?;
        scene.expect("expected-ahead.txt", || contents(&mut servers[2].client()?))?;
        drop(server);

        let dir = scene.case.join("data/master");
        std::fs::remove_dir_all(&dir)?;
        self.tool(&["restore"], &scene.case.join("backups"), &dir)?;
        std::fs::remove_dir_all(scene.case.join("backups"))?;
        scene.redis.client.ask(&["DEL", "later"])?;
        let server = scene.start(&master)?;
        for replica in &servers {
            let mut client = replica.client()?;
            until(|| {
                Ok(client.field("INFO replication", "master_link_error").is_ok_and(|why| why.contains("restored")))
            })?;
        }
        servers.pop();

        for replica in &servers {
            tell(&mut replica.client()?, &format!("REPLICAOF {of}"))?;
        }
        caught_up(&server[0], &servers)?;
        scene.send(&server, steps(0..60))?;
        caught_up(&server[0], &servers)?;
        scene.expect("expected-behind.txt", || contents(&mut servers[0].client()?))?;
        tell(&mut servers[1].client()?, "REPLICAOF NO ONE\nSET own write")?;
        drop(servers);

        scene.send(&server, steps(60..120))?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
        scene.write_nodes(master.iter().chain(&replicas))
    }
}
