//! Replacing a leaked password or encryption key: nothing may keep the old one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::{free_addresses, refusal, text, until};
use crate::support::{Process, command, image};
use aidb_engine::log::format::SegmentHeader;
use sha2::{Digest, Sha256};
use std::fs;
use std::io::BufRead;
use std::process::Command;

const OK: &str = "+OK\r\n";
const MARKER: &str = "bookkeeper";

/// A directory for a server's data and settings.
struct Site(tempfile::TempDir);

impl Site {
    fn new() -> Site {
        Site(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> String {
        fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    fn edit(&self, name: &str, old: &str, new: &str) {
        self.write(name, &fs::read_to_string(self.path(name)).unwrap().replace(old, new));
    }

    fn write_keys(&self, ids: &[u8]) -> String {
        let line = |id: &u8| format!("{id} {}\n", format!("{id:02x}").repeat(32));
        self.write("keys", &ids.iter().map(line).collect::<String>())
    }

    fn start(&self, flags: &str) -> Process {
        Process::start(self.path("data").as_ref(), &words(flags))
    }

    /// Starts a server, sends requests that must succeed, and kills it.
    fn run(&self, flags: &str, requests: &str) {
        let server = self.start(flags);
        let succeeds = || {
            let mut client = server.connect();
            requests.split(';').all(|request| client.line_after(request) == OK)
        };
        until(|| succeeds().then_some(()));
    }

    /// Starts a server and returns which of the passwords `leaked` and `fresh` it accepts.
    fn accepted(&self, flags: &str) -> String {
        let server = self.start(flags);
        let accepts = |password: &&str| server.connect().line_after(&format!("AUTH {password}")) == OK;
        Vec::from_iter(["leaked", "fresh"].into_iter().filter(accepts)).join(" ")
    }

    /// Starts a server and waits until it logs `warning`.
    fn start_with_warning(&self, flags: &str, warning: &str) -> Process {
        let log = fs::File::create(self.path("log")).unwrap();
        let (server, output) =
            Process::run_logging_to(&mut command(self.path("data").as_ref(), &words(flags)), log.into());
        std::thread::spawn(move || output.lines().for_each(drop));
        until(|| fs::read_to_string(self.path("log")).unwrap().contains(warning).then_some(()));
        server
    }

    fn refusal(&self, flags: &str) -> String {
        refusal(self.path("data").as_ref(), &words(flags))
    }

    /// Lists the data files that contain the marker, or whose header names a key other than `key_id`.
    fn files_without_key(&self, key_id: u8) -> Vec<String> {
        let is_exposed = |bytes: &[u8]| {
            bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
                || SegmentHeader::decode(bytes).is_ok_and(|header| header.key_id != u32::from(key_id))
                || bytes.strip_prefix(b"AIDBSEAL").is_some_and(|header| header[0] != key_id)
        };
        let files = image(self.path("data").as_ref()).into_iter();
        files.filter(|(_, bytes)| is_exposed(bytes)).map(|(path, _)| path.display().to_string()).collect()
    }
}

fn words(flags: &str) -> Vec<&str> {
    ["--bind", "127.0.0.1"].into_iter().chain(flags.split_whitespace()).collect()
}

/// Returns the flags of a cluster with one node.
fn node_flags(groups: u8) -> String {
    let address = free_addresses()[0];
    format!("--port {} --cluster-nodes {address} --cluster-groups {groups}", address.port())
}

#[test]
fn a_password_that_changes_in_the_settings_replaces_the_saved_one() {
    for (settings, save) in [
        ("requirepass leaked\n", "CONFIG REWRITE"),
        ("[server]\nrequirepass = 'leaked'\n", "CONFIG REWRITE"),
        ("requirepass leaked\naclfile ../users\n", "ACL SAVE"),
    ] {
        let site = Site::new();
        fs::create_dir(site.path("data")).unwrap();
        site.write("users", "");
        let flags = &format!("--config {}", site.write("settings", settings));
        site.run(flags, &format!("AUTH leaked;ACL SETUSER app on >own;{save}"));

        site.edit("settings", "leaked", "fresh");
        assert_eq!([site.accepted(flags), site.accepted(flags)], ["fresh", "fresh"], "{settings}");
        site.edit("settings", "requirepass", "#");
        assert!(site.refusal(flags).contains("an earlier change of requirepass has replaced"), "{settings}");
    }
}

#[test]
fn saved_settings_show_a_changed_password_without_their_data_directory() {
    for settings in ["requirepass leaked", "[server]\nrequirepass = 'leaked'"] {
        let site = Site::new();
        let flags = &format!("--config {}", site.write("settings", settings));
        site.run(flags, "AUTH leaked;ACL SETUSER app on;CONFIG REWRITE;CONFIG SET timeout 9;CONFIG REWRITE");
        assert_eq!(fs::read_to_string(site.path("settings")).unwrap().matches("# password-history").count(), 1);

        fs::remove_dir_all(site.path("data")).unwrap();
        site.edit("settings", "leaked", "fresh");
        assert_eq!(site.accepted(flags), "fresh");
    }
}

#[test]
fn a_password_that_was_saved_later_outlives_requirepass() {
    let site = Site::new();
    let flags = &format!("--config {}", site.write("settings", "requirepass first\n"));
    site.run(flags, "AUTH first;CONFIG SET requirepass leaked;ACL SETUSER default resetpass >fresh;CONFIG REWRITE");
    assert_eq!([site.accepted(flags), site.accepted(flags)], ["fresh", "fresh"]);
}

#[test]
fn a_password_that_changes_in_an_overridden_source_stops_the_start() {
    let site = Site::new();
    let flags = &format!("--config {} --requirepass leaked", site.write("settings", "requirepass unused\n"));
    site.run(flags, "AUTH leaked;SET a 1");

    let output = command(site.path("data").as_ref(), &words(flags)).env("AIKV_REQUIREPASS", "fresh").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("AIKV_REQUIREPASS has a new password, but --requirepass"));
    site.edit("settings", "unused", "fresh");
    assert!(site.refusal(flags).contains("settings:1 has a new password, but --requirepass"));
}

#[test]
fn servers_that_share_a_directory_keep_their_own_histories() {
    let site = Site::new();
    let flags = |name: &str, password: &str| {
        format!("--engine memory --dbfilename {name}.rdb --aclfile {} --requirepass {password}", site.path(name))
    };
    for name in ["a", "b"] {
        site.write(name, "user default on >leaked ~* &* +@all\n");
        site.run(&flags(name, "leaked"), "AUTH leaked;SET a 1");
    }

    for (name, password) in [("a", "fresh"), ("b", "leaked"), ("a", "fresh"), ("b", "fresh")] {
        assert_eq!(site.accepted(&flags(name, password)), password, "{name}");
    }
    for name in ["a", "b"] {
        let renamed = flags(name, "fresh").replace(".rdb", "-renamed.rdb");
        assert_eq!(site.accepted(&renamed), "fresh", "{name}");
    }

    site.write("moved", "user default on >leaked ~* &* +@all\n");
    let refusal = site.refusal(&flags("moved", "fresh"));
    assert!(refusal.contains("nothing shows which is newer"), "{refusal}");
}

#[test]
fn a_history_of_release_0_4_applies_only_to_the_servers_that_used_it() {
    let site = Site::new();
    fs::create_dir(site.path("data")).unwrap();
    let record = ["fresh", "leaked"].map(|password| Sha256::digest(Sha256::digest(password)).to_vec());
    fs::write(site.path("data/password-history"), record.concat()).unwrap();

    let external = &format!("--requirepass-file {}", site.write("password", "fresh"));
    for _ in 0..2 {
        for (name, more, expected) in [("a", "", "leaked"), ("b", external, "fresh"), ("c", external, "fresh")] {
            let users = site.write(name, "user default on >leaked ~* &* +@all\n");
            let flags = format!("--engine memory --dbfilename {name}.rdb --aclfile {users} {more}");
            assert_eq!(site.accepted(&flags), expected, "{name}");
        }
    }
}

#[test]
fn a_restored_cluster_takes_the_rules_only_if_they_have_changed_since_the_backup() {
    for (change, configured) in [("SET a 1", "fresh"), ("ACL SETUSER default resetpass >fresh", "leaked")] {
        let site = Site::new();
        let users = site.write("users", "user default on >leaked ~* &* +@all\n");
        let target = site.path("backups");
        site.run(&format!("--backup-target {target} --aclfile {users}"), &format!("AUTH leaked;{change};BACKUP"));
        fs::remove_dir_all(site.path("data")).unwrap();
        site.edit("users", "leaked", configured);

        let flags = &format!("{} --cluster-load {target} --aclfile {users}", node_flags(1));
        if configured == "leaked" {
            // Like a node that joins, this one has no history and gets its users from the metadata.
            site.start_with_warning(flags, "users and the cluster's default user have different passwords");
        }
        site.run(flags, "AUTH fresh;SET b 1");
        assert_eq!(site.accepted(flags), "fresh");
    }
}

#[test]
fn a_node_shares_a_password_that_changes_in_its_flags() {
    for groups in [1, 32] {
        let site = Site::new();
        let node = node_flags(groups);
        site.run(&format!("{node} --requirepass leaked"), "AUTH leaked;ACL SETUSER app on >own");
        let flags = &format!("{node} --requirepass fresh");
        assert_eq!(site.accepted(flags), "fresh");
        site.run(flags, "AUTH fresh;ACL SETUSER app off");
        assert_eq!(site.accepted(flags), "fresh");
    }
}

#[test]
fn a_restore_takes_requirepass_only_if_it_has_changed_since_the_backup() {
    for (change, configured) in [("SET a 1", "fresh"), ("ACL SETUSER default resetpass >fresh", "leaked")] {
        let site = Site::new();
        let target = site.path("backups");
        site.run(&format!("--backup-target {target} --requirepass leaked"), &format!("AUTH leaked;{change};BACKUP"));

        let lose_volume = || fs::remove_dir_all(site.path("data")).unwrap();
        let flags = &format!("--requirepass {configured} --aclfile users.acl");
        lose_volume();
        tool(&["restore", &target, &site.path("data")]).unwrap();
        assert_eq!(site.accepted(flags), "fresh");

        let automatic = format!("--backup-target {target} --backup-restore-if-empty yes {flags}");
        let cluster = format!("{} --cluster-load {target} --requirepass {configured}", node_flags(1));
        for flags in [automatic, cluster] {
            lose_volume();
            let server = site.start(&flags);
            until(|| {
                let mut client = server.connect();
                (client.line_after("AUTH fresh") == OK && client.line_after("SET b 1") == OK).then_some(())
            });
            assert!(server.connect().line_after("AUTH leaked").starts_with("-WRONGPASS"), "{flags}");
        }
    }
}

#[test]
fn a_history_without_its_key_stops_a_start_that_depends_on_it() {
    let site = Site::new();
    let flags = format!("--key-file {} --aclfile {}", site.write_keys(&[1]), site.write("users", ""));
    site.run(&format!("{flags} --requirepass leaked"), "AUTH leaked;ACL SAVE");
    let history = fs::read(site.path("data/password-history")).unwrap();
    tool(&["compact", &site.path("data"), "--key-file", &site.write_keys(&[1, 2])]).unwrap();
    site.write_keys(&[2]);
    assert_eq!(site.accepted(&format!("{flags} --requirepass fresh")), "fresh");

    fs::write(site.path("data/password-history"), history).unwrap();
    let refused = site.refusal(&format!("{flags} --requirepass fresh"));
    assert!(
        refused.contains("--requirepass and the default user in") && refused.contains("is unreadable"),
        "{refused}"
    );
}

#[test]
fn no_file_escapes_a_change_of_the_encryption_key() {
    for is_online in [false, true] {
        let site = Site::new();
        let mut flags = format!("--aclfile {} --requirepass word --compression none", site.write("users", ""));
        for (ids, key_id) in [(&[1][..], 1), (&[1, 2], 2)] {
            let server = site.start(&flags);
            let mut client = server.connect();
            let mut replica = server.connect();
            client.ask("AUTH word", OK);
            replica.ask("AUTH word", OK);
            assert!(replica.line_after("PSYNC ? -1").starts_with("+FULLRESYNC"));
            client.ask(&format!("SET {MARKER} {MARKER}"), OK);
            client.ask(&format!("SETRANGE large 1000000 {MARKER}"), ":1000010\r\n");
            server.kill();
            assert!(site.files_without_key(key_id).iter().any(|path| path.contains("backlog")));

            let keys = site.write_keys(ids);
            flags += &format!(" --key-file {keys}");
            if is_online {
                let server = site.start(&flags);
                let mut client = server.connect();
                client.ask("AUTH word", OK);
                until(|| (client.line_after("COMPACT") == OK).then_some(()));
                until(|| text(&mut client, "INFO everything").contains("aidb_compact_in_progress:0").then_some(()));
            } else {
                tool(&["compact", &site.path("data"), "--key-file", &keys]).unwrap();
            }
            assert_eq!(site.files_without_key(key_id), [""; 0], "key {key_id}, online: {is_online}");
            site.write_keys(&[key_id]);
        }
        site.run(&flags, "AUTH word;SET a 1");
    }
}

#[test]
fn restored_users_follow_the_encryption_key() {
    let site = Site::new();
    let flags = &format!("--backup-target {} --key-file {}", site.path("backups"), site.write_keys(&[1]));
    site.run(&format!("{flags} --requirepass fresh"), &format!("AUTH fresh;ACL SETUSER {MARKER} on;BACKUP"));
    fs::remove_dir_all(site.path("data")).unwrap();
    site.run(&format!("{flags} --backup-restore-if-empty yes"), "AUTH fresh;SET a 1");
    assert_eq!(site.files_without_key(1), [""; 0]);

    tool(&["compact", &site.path("data"), "--key-file", &site.write_keys(&[1, 2])]).unwrap();
    assert_eq!(site.files_without_key(2), [""; 0]);
    site.write_keys(&[2]);
    for (more, plain_files) in [("", 0), ("--aclfile restored-users", 1)] {
        assert_eq!(site.accepted(&format!("{flags} {more}")), "fresh");
        assert_eq!(site.files_without_key(2).len(), plain_files, "{more}");
    }

    let compact = ["compact", &site.path("data"), "--key-file", &site.path("keys")];
    let output = Command::new(env!("CARGO_BIN_EXE_aidb")).args(compact).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("restored-users is not encrypted yet"));
}

#[test]
fn compacting_a_node_does_not_claim_to_have_retired_its_key() {
    let site = Site::new();
    let flags = format!("{} --key-file {}", node_flags(32), site.write_keys(&[1]));
    site.run(&flags, &format!("ACL SETUSER {MARKER} on"));
    let failure = tool(&["compact", &site.path("data/cluster"), "--key-file", &site.write_keys(&[1, 2])]).unwrap_err();
    assert!(failure.contains("the key rotation is incomplete") && failure.contains("raft"), "{failure}");
    let left = site.files_without_key(2);
    assert!(left.iter().all(|path| path.contains("/raft/")), "{left:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn a_node_that_runs_with_a_new_key_retires_the_old_one() {
    for groups in [1, 32] {
        let site = Site::new();
        let flags = format!("{} --key-file {}", node_flags(groups), site.write_keys(&[1]));
        site.run(&flags, &format!("SET a {MARKER}"));

        site.write_keys(&[1, 2]);
        let server = site.start(&flags);
        let has_new_key = |file: std::io::Result<fs::DirEntry>| {
            let bytes = fs::read(file.unwrap().path()).unwrap_or_default();
            !SegmentHeader::decode(&bytes).is_ok_and(|header| header.key_id != 2)
        };
        until(|| fs::read_dir(site.path("data/cluster/raft")).unwrap().all(has_new_key).then_some(()));
        assert_eq!(server.terminate(), Some(0));
        tool(&["compact", &site.path("data"), "--key-file", &site.path("keys")]).unwrap();
        assert_eq!(site.files_without_key(2), [""; 0]);

        site.write_keys(&[2]);
        let server = site.start(&flags);
        until(|| (server.connect().line_after("EXISTS a") == ":1\r\n").then_some(()));
    }
}
