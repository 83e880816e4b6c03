//! Restoring a backup after a volume is lost: with the `aidb` CLI, or automatically when a server or cluster starts
//! empty.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::{Client, Cluster, refusal, until};
use crate::http::get;
use crate::support::{Process, Raw, free_port};
use std::fs;
use std::net::TcpStream;
use std::path::Path;

const OK: &str = "+OK\r\n";
const IF_EMPTY: &str = "--backup-restore-if-empty yes";

/// A server's data directory and backup target.
struct Site {
    root: tempfile::TempDir,
    dir: String,
    target: String,
}

impl Site {
    fn new() -> Site {
        let root = tempfile::tempdir().unwrap();
        let [dir, target] = ["data", "backups"].map(|name| format!("{}/{name}", root.path().display()));
        fs::create_dir(&dir).unwrap();
        Site { root, dir, target }
    }

    fn flags<'f>(&'f self, flags: &'f str) -> Vec<&'f str> {
        ["--backup-target", &self.target, "--bind", "127.0.0.1"].into_iter().chain(flags.split_whitespace()).collect()
    }

    /// Runs a server for these requests. Returns the first word of each reply.
    fn run(&self, flags: &str, requests: &str) -> String {
        let server = Process::start(self.dir.as_ref(), &self.flags(flags));
        let mut client = server.connect();
        let replies: Vec<_> = requests
            .split(';')
            .map(|line| client.line_after(line).split([' ', '\r']).next().unwrap().to_owned())
            .collect();
        assert_eq!(server.terminate(), Some(0));
        replies.join(" ")
    }

    fn refusal(&self, flags: &str) -> String {
        refusal(self.dir.as_ref(), &self.flags(flags))
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.root.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn lose_volume(&self) {
        fs::remove_dir_all(&self.dir).unwrap();
    }

    fn restore(&self) -> Result<String, String> {
        tool(&["restore", &self.target, &self.dir])
    }
}

#[test]
fn a_restored_directory_shows_its_data_and_keeps_new_writes() {
    const OWN: &str = "--engine memory --dbfilename shop.rdb --save 900 1 --aclfile rules";
    let site = Site::new();
    site.write("data/rules", "");
    assert_eq!(site.run(OWN, "INCR n;BACKUP"), ":1 +OK");
    for flags in
        [Some(OWN), None, Some(""), Some("--engine memory"), Some("--engine memory --dbfilename b --appendonly yes")]
    {
        site.lose_volume();
        let said = site.restore().unwrap();
        let flags = flags.unwrap_or(said.split_once("with: aikv").unwrap().1);
        assert_eq!([(); 2].map(|()| site.run(flags, "INCR n")), [":2", ":3"], "{flags}");
    }
}

#[test]
fn no_other_engine_hides_restored_data() {
    let site = Site::new();
    site.run("", "INCR n;BACKUP");
    site.lose_volume();
    site.restore().unwrap();
    assert!(site.refusal("--engine memory").contains("--engine aidb"));
    assert_eq!(site.run(&format!("--config {}", site.write("redis.conf", "timeout 0\n")), "INCR n"), ":2");
}

#[test]
fn a_restore_replaces_only_its_own_leftovers() {
    let site = Site::new();
    site.run("", "INCR n;BACKUP");
    site.lose_volume();
    let piece = fs::read_dir(Path::new(&site.target).join("pieces")).unwrap().next().unwrap().unwrap().path();
    fs::rename(&piece, site.root.path().join("piece")).unwrap();
    assert!(site.restore().unwrap_err().contains("is missing"));
    assert!(site.refusal("").contains("restore again"));
    fs::rename(site.root.path().join("piece"), piece).unwrap();
    let [.., notes] =
        ["data/CURRENT", "data/000099.sst", "data/users.acl", "data/notes"].map(|name| site.write(name, "x"));
    assert!(site.restore().unwrap_err().contains("it holds notes"));
    fs::remove_file(notes).unwrap();
    site.restore().unwrap();
    assert!(["restore.tmp", "000099.sst"].iter().all(|name| !Path::new(&site.dir).join(name).exists()));
    assert_eq!(site.run("", "INCR n"), ":2");
}

#[test]
fn an_empty_server_restores_itself_repeatedly() {
    for engine in ["aidb", "memory --appendonly yes", "memory --save 900 1"] {
        let site = Site::new();
        let flags = &format!("{IF_EMPTY} --backup-keep 1 --engine {engine}");
        assert_eq!(site.run(flags, "INCR n;ACL SETUSER app on >word;BACKUP"), ":1 +OK +OK");
        site.lose_volume();
        assert_eq!(site.run(flags, "INCR n;BACKUP;AUTH app word"), ":2 +OK +OK");
        let kept = tool(&["backup", "list", &site.target]).unwrap().lines().count();
        assert_eq!(kept, 2, "the author of the restored backup may still be running");
        site.lose_volume();
        assert_eq!(site.run(flags, "INCR n;FLUSHALL"), ":3 +OK");
        assert_eq!(site.run(flags, "DBSIZE"), ":0", "deleted keys stay deleted");
    }
}

#[test]
fn a_server_without_files_starts_from_its_newest_backup_or_not_at_all() {
    let site = Site::new();
    let flags = &format!("{IF_EMPTY} --engine memory --appendonly no");
    site.run("", "INCR n;BACKUP");
    site.lose_volume();
    assert_eq!([(); 2].map(|()| site.run(flags, "INCR n;BACKUP")), [":2 +OK", ":3 +OK"]);
    fs::remove_dir_all(&site.target).unwrap();
    assert!(site.refusal(flags).contains("lacks backup 3"));
}

#[test]
fn the_backup_of_a_successor_is_not_mistaken_for_the_lost_data() {
    let site = Site::new();
    for requests in ["MSET a 1 b 2;BACKUP", "SET c 3;BACKUP"] {
        site.run("", requests);
        site.lose_volume();
    }
    for said in [site.restore().unwrap_err(), site.refusal(IF_EMPTY)] {
        assert!(said.contains("backup 1: 2 keys") && said.contains("--number"), "{said}");
    }
}

#[test]
fn a_restored_password_outlives_restarts_unless_another_is_configured() {
    for engine in ["--engine aidb", "--engine memory --appendonly yes"] {
        let site = Site::new();
        site.run(&format!("{engine} --requirepass old"), "AUTH old;INCR n;BACKUP");
        site.lose_volume();
        for flags in [IF_EMPTY, IF_EMPTY, "", "--user monitor on >other +info"] {
            assert_eq!(site.run(&format!("{engine} {flags}"), "EXISTS n;AUTH old;EXISTS n"), "-NOAUTH +OK :1");
        }

        site.write("data/rules", "");
        assert!(site.refusal(&format!("{engine} --aclfile rules")).contains("without its password"));
        assert_eq!(site.run(&format!("{engine} --aclfile restored-users"), "AUTH old"), "+OK");

        site.write("data/restored-users", "");
        assert!(site.refusal(engine).contains("has lost the default user"));
    }
}

#[test]
fn a_restored_password_does_not_return_after_it_was_replaced() {
    for engine in ["--engine aidb", "--engine memory --appendonly yes"] {
        let site = Site::new();
        site.run(&format!("{engine} --requirepass old"), "AUTH old;INCR n;BACKUP");
        site.lose_volume();
        for flags in [IF_EMPTY, "--requirepass old", ""] {
            assert_eq!(site.run(&format!("{engine} {flags}"), "EXISTS n;AUTH old"), "-NOAUTH +OK");
        }

        let from_file = format!("--requirepass-file {}", site.write("password", "new"));
        for flags in ["--requirepass new", &from_file] {
            assert_eq!(site.run(&format!("{engine} {flags}"), "AUTH old;AUTH new"), "-WRONGPASS +OK");
            let said = site.refusal(engine);
            assert!(said.contains("restored-users has a password that an earlier change"), "{said}");
        }

        for flags in ["--requirepass old", ""] {
            assert_eq!(site.run(&format!("{engine} {flags}"), "AUTH new;AUTH old;EXISTS n"), "-WRONGPASS +OK :1");
        }
    }
}

#[test]
fn only_a_configured_default_user_replaces_the_password_of_a_backup() {
    for engine in ["aidb", "memory"] {
        let site = Site::new();
        let flags = format!("{IF_EMPTY} --engine {engine}");
        site.run(&format!("{flags} --requirepass old"), "AUTH old;INCR n;BACKUP");
        site.lose_volume();
        let with_monitor = format!("{flags} --user monitor on >other +info");
        assert_eq!(site.run(&with_monitor, "EXISTS n;AUTH old;EXISTS n"), "-NOAUTH +OK :1");

        site.lose_volume();
        let with_file = format!("{flags} --aclfile {}", site.write("rules", ""));
        assert!(site.refusal(&with_file).contains("without its password"));
        site.write("rules", "user default on nopass ~* +@all");
        assert_eq!(site.run(&with_file, "EXISTS n"), ":1");
    }
}

#[test]
fn a_backup_without_a_password_does_not_disable_the_configured_one() {
    for engine in ["aidb", "memory"] {
        let site = Site::new();
        let flags = format!("{IF_EMPTY} --engine {engine}");
        site.run(&flags, "ACL SETUSER default -keys;INCR n;BACKUP");
        site.lose_volume();

        let flags = &format!("{flags} --aclfile rules --requirepass-file {}", site.write("password", "old"));
        assert_eq!(site.run(flags, "EXISTS n;AUTH old;EXISTS n;KEYS *"), "-NOAUTH +OK :1 -NOPERM");
        site.write("password", "new");
        assert_eq!(site.run(flags, "AUTH old;AUTH new"), "-WRONGPASS +OK");
    }
}

#[test]
fn neither_saved_rules_nor_a_backup_restore_an_old_password() {
    let site = Site::new();
    site.write("data/rules", "");
    let flags = &format!("{IF_EMPTY} --aclfile rules --requirepass-file {}", site.write("password", "old"));
    assert_eq!(site.run(flags, "AUTH old;ACL SETUSER default -keys;ACL SAVE;BACKUP"), "+OK +OK +OK +OK");
    site.write("password", "new");
    for start in 0..4 {
        assert_eq!(site.run(flags, "AUTH new;ACL LOAD;AUTH old;KEYS *"), "+OK +OK -WRONGPASS -NOPERM", "{start}");
        if start == 1 {
            site.lose_volume();
        }
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_cluster_restores_itself_only_when_all_nodes_are_empty() {
    let site = Site::new();
    let flags = format!("{IF_EMPTY} --cluster-groups 1 --backup-keep 1");
    let mut cluster = Cluster::start_with(&site.flags(&flags));
    let addresses = cluster.addresses.clone();
    let first_dir = cluster.dir.path().join("0");
    let list = cluster.list();
    let ask = |args: &[&str]| {
        let mut client = Client::new(&addresses);
        until(|| client.ask(args).then(|| client.reply.trim_end().to_owned()))
    };
    let back_up = || until(|| (Raw::connect(addresses[1]).line_after("BACKUP") == OK).then_some(()));
    ask(&["SET", "a", "saved"]);
    back_up();
    ask(&["SET", "a", "later"]);

    for (lost, expected) in [(1, "later"), (3, "saved")] {
        cluster.nodes.fill_with(|| None);
        for at in 0..lost {
            fs::remove_dir_all(cluster.dir.path().join(at.to_string())).unwrap();
        }

        let http = free_port();
        let own = format!("{flags} --cluster-nodes {list} --port {} --http-port {}", addresses[0].port(), http.port());
        std::thread::scope(|scope| {
            let first = scope.spawn(|| Process::start(&first_dir, &site.flags(&own)));
            until(|| TcpStream::connect(http).ok());
            let answers =
                (["/healthz", "/readyz"].map(|path| get(http, path).0), Raw::connect(addresses[0]).line_after("PING"));
            for at in 1..3 {
                cluster.revive(at);
            }
            cluster.nodes[0] = Some(first.join().unwrap());
            assert!(answers.0 == [200, 503] && answers.1.starts_with("-LOADING"), "{answers:?}");
        });
        assert_eq!(ask(&["GET", "a"]), expected);
    }
    back_up();
    assert_eq!(
        tool(&["backup", "list", &site.target]).unwrap().lines().count(),
        2,
        "the author of the restored backup may still be running"
    );
}

#[test]
#[ignore = "long: run with --ignored"]
fn an_empty_first_node_restores_no_backup_while_a_survivor_recovers() {
    let site = Site::new();
    let flags = format!("{IF_EMPTY} --cluster-groups 1");
    let mut cluster = Cluster::start_with(&site.flags(&flags));
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    until(|| (Raw::connect(addresses[1]).line_after("BACKUP") == OK).then_some(()));
    until(|| client.ask(&["SET", "later", "1"]).then_some(()));
    until(|| (client.ask(&["WAIT", "2", "1000"]) && client.reply == ":2\r\n").then_some(()));
    cluster.nodes.fill_with(|| None);

    let own = format!("{flags} --cluster-nodes {} --port {} --cluster-recover", cluster.list(), addresses[1].port());
    let _survivor = Process::start(&cluster.dir.path().join("1"), &site.flags(&own));
    for lost in [2, 0] {
        fs::remove_dir_all(cluster.dir.path().join(lost.to_string())).unwrap();
        cluster.revive(lost);
    }
    until(|| client.ask(&["EXISTS", "later"]).then_some(()));
    assert_eq!(client.reply, ":1\r\n");
}
