//! Tests settings files of both formats: accepted and refused content, and rewriting.

use std::fs;

use super::*;
use crate::commands::COMMANDS;
use crate::config::parameters::Parameter;
use crate::config::setting;
use crate::user::set::add;

/// The directives from Debian's Redis 7.0 package, plus a comment.
const DEBIAN: &str = r#"# A comment.
bind 127.0.0.1 -::1
protected-mode yes
port 6379
tcp-backlog 511
timeout 0
tcp-keepalive 300

daemonize yes
pidfile /run/redis/redis-server.pid
loglevel notice
logfile /var/log/redis/redis-server.log
databases 16
always-show-logo no
set-proc-title yes
proc-title-template "{title} {listen-addr} {server-mode}"
stop-writes-on-bgsave-error yes
rdbcompression yes
rdbchecksum yes
dbfilename dump.rdb
rdb-del-sync-files no
dir /var/lib/redis
replica-serve-stale-data yes
replica-read-only yes
repl-diskless-sync yes
repl-diskless-sync-delay 5
repl-diskless-sync-max-replicas 0
repl-diskless-load disabled
repl-disable-tcp-nodelay no
replica-priority 100
acllog-max-len 128
lazyfree-lazy-eviction no
lazyfree-lazy-expire no
lazyfree-lazy-server-del no
replica-lazy-flush no
lazyfree-lazy-user-del no
lazyfree-lazy-user-flush no
oom-score-adj no
oom-score-adj-values 0 200 800
disable-thp yes
appendonly no
appendfilename "appendonly.aof"
appenddirname "appendonlydir"
appendfsync everysec
no-appendfsync-on-rewrite no
auto-aof-rewrite-percentage 100
auto-aof-rewrite-min-size 64mb
aof-load-truncated yes
aof-use-rdb-preamble yes
aof-timestamp-enabled no
 
slowlog-log-slower-than 10000
slowlog-max-len 128
latency-monitor-threshold 0
notify-keyspace-events ""
hash-max-listpack-entries 512
hash-max-listpack-value 64
list-max-listpack-size -2
list-compress-depth 0
set-max-intset-entries 512
zset-max-listpack-entries 128
zset-max-listpack-value 64
hll-sparse-max-bytes 3000
stream-node-max-bytes 4096
stream-node-max-entries 100
activerehashing yes
client-output-buffer-limit normal 0 0 0
client-output-buffer-limit replica 256mb 64mb 60
client-output-buffer-limit pubsub 32mb 8mb 60
hz 10
dynamic-hz yes
aof-rewrite-incremental-fsync yes
rdb-save-incremental-fsync yes
jemalloc-bg-thread yes
"#;

struct ConfigFile(tempfile::TempDir);

impl ConfigFile {
    fn new(text: impl AsRef<[u8]>) -> ConfigFile {
        let file = ConfigFile(tempfile::tempdir().unwrap());
        fs::write(file.path(), text).unwrap();
        file
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("settings")
    }

    fn read(&self) -> Result<Config, ServerError> {
        read(&Env::current(), &COMMANDS, self.path().to_str().unwrap())
    }

    /// Changes settings, rewrites the file, and returns its content.
    fn changed(&self, changes: &[(&str, &str)]) -> String {
        let config = self.read().unwrap().changed(changes).unwrap();
        rewrite(&Env::current(), &COMMANDS, &config).unwrap();
        fs::read_to_string(self.path()).unwrap()
    }
}

fn parse_error(text: &str) -> String {
    ConfigFile::new(text).read().unwrap_err().to_string()
}

#[test]
fn the_debian_config_is_accepted() {
    let file = ConfigFile::new(DEBIAN);
    let config = file.read().unwrap();
    let get = |name: &str| config.get(Parameter::find(name).unwrap());
    assert_eq!((get("daemonize"), get("dir"), get("engine")), ("yes".into(), "/var/lib/redis".into(), "memory".into()));
    assert_eq!(get("save"), "3600 1 300 100 60 10000", "the Redis default should apply");
    assert_eq!(get("proc-title-template"), "{title} {listen-addr} {server-mode}");
    assert_eq!(get("auto-aof-rewrite-min-size"), "67108864");
    let limits = "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60";
    assert_eq!((get("client-output-buffer-limit"), get("slave-priority")), (limits.into(), "100".into()));
    assert!(config.without_effect().any(|name| name == "lazyfree-lazy-expire"));
    assert_eq!(file.changed(&[]), DEBIAN, "a rewrite without changes should preserve the file");
}

#[test]
fn accepts_redis_8_and_valkey_names() {
    let text = "primaryauth secret\narray-slice-size 4096\nshutdown-on-sigterm nosave now\nnotify-keyspace-events KEAo";
    let config = ConfigFile::new(text).read().unwrap();
    assert_eq!(
        (config.value(setting::MASTERAUTH), config.value(setting::SHUTDOWN_ON_SIGTERM)),
        ("secret".into(), "nosave now".into())
    );
    assert_eq!(config.warnings(), ["notify-keyspace-events: this server emits no events for the classes o"]);
}

#[test]
fn rewrite_clears_replicaof_after_promotion() {
    let promoted = |file: &ConfigFile| {
        let mut config = file.read().unwrap();
        config.set("replicaof", "").unwrap();
        rewrite(&Env::current(), &COMMANDS, &config).unwrap();
        fs::read_to_string(file.path()).unwrap()
    };
    let file = ConfigFile::new("slaveof 127.0.0.1 7000\nport 7001\n");
    assert_eq!(promoted(&file), "port 7001\n");
    let included = file.0.path().join("other.conf");
    fs::write(&included, "replicaof 127.0.0.1 7000").unwrap();
    fs::write(file.path(), format!("include {}\n", included.display())).unwrap();
    assert!(promoted(&file).ends_with("\nreplicaof no one\n"));
}

#[test]
fn combines_repeated_directives_and_includes() {
    let file = ConfigFile::new("\u{feff}SAVE 900 1\r\nsave 60 100\r\nrequirepass \"a b\\x21\"\r\ninclude ");
    fs::write(file.0.path().join("one.conf"), "port 7001\nmaxclients 5").unwrap();
    fs::write(file.0.path().join("two.conf"), "port 7002").unwrap();
    let text = fs::read_to_string(file.path()).unwrap() + file.0.path().join("*.conf").to_str().unwrap();
    fs::write(file.path(), text + "\r\n").unwrap();
    let config = file.read().unwrap();
    assert_eq!(
        (config.get(Parameter::find("save").unwrap()), config.port, config.maxclients),
        ("900 1 60 100".into(), 7002, 5)
    );
    assert_eq!(config.requirepass.reveal(), "a b!");
    assert_eq!(ConfigFile::new("save 900 1\nsave \"\"").read().unwrap().get(Parameter::find("save").unwrap()), "");
}

#[test]
fn a_password_counts_however_its_file_was_saved() {
    for text in ["# of the shop\nrequirepass \"x y\"\n", "# of the shop\n[server]\nrequirepass = 'x y'\n"] {
        let utf16 = "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        let saved = [text.replace('\n', "\r"), text.replace('\n', "\r\n"), format!("\u{feff}{text}")];
        for saved in saved.map(String::into_bytes).into_iter().chain([utf16, text.trim_end().as_bytes().to_vec()]) {
            let file = ConfigFile::new(&saved);
            assert_eq!(file.read().unwrap().requirepass.reveal(), "x y", "{saved:?}");
            file.changed(&[("timeout", "5")]);
            let again = file.read().unwrap();
            assert_eq!((again.requirepass.reveal(), again.timeout_seconds), ("x y", 5), "{saved:?}");
        }
    }

    for text in ["port\u{a0}1", "[server]\nport =\u{a0}1"] {
        assert!(parse_error(text).contains("a no-break space (U+00A0)"), "{}", parse_error(text));
    }
    let warnings = |text: &str| ConfigFile::new(text).read().unwrap().warnings();
    assert!(
        warnings("# shop\n\n")[0].ends_with("settings: the file contains no settings") && warnings("port 1").is_empty()
    );
    let latin = ConfigFile::new(b"[server]\n# \xe4\nport = 1").read().unwrap_err().to_string();
    assert!(latin.ends_with(": line 2 is not UTF-8 text: save the file as UTF-8"), "{latin}");
    assert!(parse_error("# shop\0requirepass x\n").contains(": line 1: found a NUL byte"));
}

#[test]
fn a_quoted_password_keeps_its_spaces() {
    let file = ConfigFile::new("requirepass \" x y \"\n");
    assert_eq!(file.read().unwrap().requirepass.reveal(), " x y ");
    file.changed(&[("requirepass", " z ")]);
    assert_eq!(file.read().unwrap().requirepass.reveal(), " z ");
}

#[test]
fn errors_name_the_line_and_the_remedy() {
    for (text, expected) in [
        ("port 1\n\nprot 1", ": line 3: there is no setting \"prot\"; did you mean \"port\"?"),
        ("port 1 # here", "port takes one value"),
        ("port", "port: a value is missing"),
        ("requirepass \"x", "unterminated quote"),
        ("port 70000", "port: argument must be between 0 and 65535"),
        ("rdma-port 6380", "rdma-port: not supported: there is no RDMA"),
        ("rename-command FLUSHALL", "takes a command and its new name"),
        ("loadmodule x.so", "remove the line"),
        ("include /no/such/file", "include /no/such/file: "),
    ] {
        assert!(parse_error(text).contains(expected), "{text}: {}", parse_error(text));
    }

    let file = ConfigFile::new("");
    fs::write(file.path(), format!("include {}", file.path().display())).unwrap();
    assert!(file.read().unwrap_err().to_string().contains("circular include"));
}

#[test]
fn a_rewrite_keeps_comments_and_order() {
    let file = ConfigFile::new("# one\nport 6379\n\nsave 900 1\nsave 60 1\n# two\ntimeout 0\nrequirepass old\n# end");
    let changes = [("timeout", "5"), ("save", "3600 1 60 10"), ("requirepass", "a \"b"), ("maxclients", "7")];
    let expected = "# one\nport 6379\n\nsave 3600 1\nsave 60 10\n# two\ntimeout 5\nrequirepass \"a \\\"b\"\n# end\n\
                    # Written by CONFIG REWRITE\nmaxclients 7\n";
    assert_eq!(file.changed(&changes), expected);
    assert_eq!(file.changed(&[]), expected, "rewriting should be idempotent");
    assert!(file.changed(&[("maxclients", "8"), ("hz", "20")]).ends_with("REWRITE\nmaxclients 8\nhz 20\n"));
}

#[test]
fn a_rewrite_that_selects_the_memory_engine_keeps_appendonly() {
    let file = ConfigFile::new("[server]\nport = 7000\n");
    let mut config = file.read().unwrap();
    config.set("engine", "memory").unwrap();
    config.set("appendonly", "yes").unwrap();

    rewrite(&Env::current(), &COMMANDS, &config).unwrap();
    let text = fs::read_to_string(file.path()).unwrap();
    assert!(text.contains("engine = \"memory\"") && text.contains("appendonly = true"), "{text}");
}

#[test]
fn a_rewrite_leaves_included_users_to_their_file() {
    let dir = tempfile::tempdir().unwrap();
    let main = dir.path().join("redis.conf");
    let shared = dir.path().join("shared.conf");
    fs::write(&shared, "user app on nopass\nsave 5 5\n").unwrap();
    fs::write(&main, format!("include {}\n", shared.display())).unwrap();
    let start = || read(&Env::current(), &COMMANDS, main.to_str().unwrap()).unwrap();
    let mut config = start();
    let context = config.rule_context(&COMMANDS);
    add(&mut config.sources.users, b"own", &[b"on"], context).unwrap();
    config.set("save", "7 7").unwrap();
    rewrite(&Env::current(), &COMMANDS, &config).unwrap();
    assert_eq!(
        (start().get(Parameter::find("save").unwrap()), &start().sources.users),
        ("7 7".to_owned(), &config.sources.users)
    );

    config.sources.users.remove(&b"app"[..]);
    config.set("replicaof", "db2 6379").unwrap();
    assert!(rewrite(&Env::current(), &COMMANDS, &config).unwrap_err().to_string().contains("change app there"));
    assert_eq!(start().get(Parameter::find("replicaof").unwrap()), "db2 6379", "the role should still be saved");
    assert!(!fs::read_to_string(&main).unwrap().contains("user app"));
}

#[test]
fn a_rewritten_toml_file_keeps_comments_and_order() {
    let file =
        ConfigFile::new("# one\n[server]\nport = 6380 # two\ntimeout = 0x1 # three\n\n[storage]\ndata_dir = \"x\"");
    let changes = [("timeout", "5"), ("requirepass", "a \"b"), ("appendfsync", "no"), ("latency-tracking", "no")];
    let again = "# one\n[server]\nport = 6380 # two\ntimeout = 5 # three\nrequirepass = 'a \"b'\n\n[storage]\n\
                 data_dir = \"x\"\nappendfsync = \"no\"\n\n[compat]\nlatency_tracking = false\n";
    assert_eq!(file.changed(&changes), again);
    assert_eq!(ConfigFile::new("[server]\n# none\n").changed(&[("timeout", "5")]), "[server]\ntimeout = 5\n# none\n");
    assert_eq!(ConfigFile::new("").changed(&[("timeout", "5")]), "# Written by CONFIG REWRITE\ntimeout 5\n");
}

#[test]
fn a_rewrite_leaves_a_file_that_the_next_start_reads() {
    let conf = "port 6379\n";
    let toml = "[server]\nport = 6379\n";
    // TOML does not escape the separator, so a `#` after it would look like the start of a comment line.
    for (text, value, is_written) in
        [(conf, "a\u{2029}#b", true), (toml, "a\u{2029}b", true), (toml, "a\u{2029}#b", false)]
    {
        let file = ConfigFile::new(text);
        let config = file.read().unwrap().changed(&[("masterauth", value)]).unwrap();
        assert_eq!(rewrite(&Env::current(), &COMMANDS, &config).is_ok(), is_written, "{value:?} into {text:?}");
        let read = file.read().unwrap().get(Parameter::find("masterauth").unwrap());
        assert_eq!(read, if is_written { value } else { "" });
    }
}

#[test]
fn an_invalid_file_is_not_rewritten() {
    let file = ConfigFile::new("port 6379\n");
    let config = file.read().unwrap();
    fs::write(file.path(), "no settings").unwrap();
    let text = rewrite(&Env::current(), &COMMANDS, &config).unwrap_err().to_string();
    assert!(text.starts_with("ERR Rewriting config file: ") && text.contains("line 1"), "{text}");
    assert_eq!(fs::read_to_string(file.path()).unwrap(), "no settings");
    assert_eq!(
        rewrite(&Env::current(), &COMMANDS, &Config::default()).unwrap_err().to_string(),
        "ERR The server is running without a config file"
    );
}

#[cfg(unix)]
#[test]
fn a_rewrite_preserves_file_permissions() {
    use std::os::unix::fs::PermissionsExt as _;
    let file = ConfigFile::new("requirepass x\n");
    fs::set_permissions(file.path(), fs::Permissions::from_mode(0o600)).unwrap();
    let link = file.0.path().join("link");
    std::os::unix::fs::symlink(file.path(), &link).unwrap();
    let config =
        read(&Env::current(), &COMMANDS, link.to_str().unwrap()).unwrap().changed(&[("timeout", "5")]).unwrap();
    rewrite(&Env::current(), &COMMANDS, &config).unwrap();
    assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
}

#[test]
fn toml_permissions_are_equal_in_each_notation() {
    for literal in ["0o027", "27", "\"027\"", "\"0o27\"", "0x17"] {
        let text = format!("[storage]\ndata-umask = {literal}\n[compat]\nunixsocketperm = {literal}\n");
        let config = ConfigFile::new(&text).read().unwrap();
        for mode_setting in [setting::DATA_UMASK, setting::UNIXSOCKETPERM] {
            assert_eq!(config.value(mode_setting).0, 0o27, "{mode_setting} = {literal}");
        }
    }
}

#[test]
fn a_rewrite_keeps_protections_that_equal_their_defaults() {
    for text in ["[server]\ntimeout = 1\n", "timeout 1\n"] {
        let file = ConfigFile::new(text);
        let mut config = file.read().unwrap();
        config.set("data-umask", "77").unwrap();
        config.set("enable-protected-configs", "no").unwrap();
        rewrite(&Env::current(), &COMMANDS, &config).unwrap();
        assert!(file.read().unwrap().protects("dbfilename", true), "{text}");
        assert!(file.read().unwrap().given(setting::DATA_UMASK).is_some(), "{text}");
    }
}

#[test]
fn a_rewrite_does_not_pin_the_defaults_that_variables_override() {
    let variables = [
        ("AIKV_BLOCK_CACHE_BYTES", "10mb"),
        ("AIKV_DATA_UMASK", "027"),
        ("AIKV_ENABLE_PROTECTED_CONFIGS", "yes"),
        ("AIKV_REPL_BACKLOG_DISK_SIZE", "10mb"),
    ];
    for text in ["[server]\ntimeout = 1\n", "timeout 1\n"] {
        let file = ConfigFile::new(text);
        let mut config = file.read().unwrap();
        config.read_variables(&variables.map(|(name, value)| (name.into(), value.into())), |_| false).unwrap();
        rewrite(&Env::current(), &COMMANDS, &config).unwrap();

        let rewritten = file.read().unwrap();
        for name in ["block-cache-bytes", "data-umask", "enable-protected-configs", "repl-backlog-disk-size"] {
            let parameter = Parameter::find(name).unwrap();
            assert!(config.is_external(parameter) && !rewritten.has(parameter), "{name} in {text}");
        }
    }
}

#[test]
fn a_period_without_a_unit_gets_a_warning() {
    let warnings = |text: &str| ConfigFile::new(text).read().unwrap().warnings();
    assert!(warnings("scrub-every 7")[0].starts_with("scrub-every: a number without a unit means seconds, here 7s"));
    assert!(warnings("scrub-every 7\nscrub-every 7d\nbackup-every 0").is_empty());
}
