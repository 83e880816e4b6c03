//! The TLS port, with `redis-cli` as the client.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType, date_time_ymd};

use crate::support::{InProcess, Process, Raw, eventually, free_port, require_redis};

const DAY: Duration = Duration::from_secs(86_400);

/// Returns the parameters for a local certificate `name` that expires in `days`.
fn leaf(name: &str, days: u32) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().expect("it is later");
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("an address");
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - 2 * DAY;
    params.not_after = now + DAY * days;
    params
}

fn authority(name: &str) -> CertificateParams {
    let mut params = leaf(name, 2);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// A directory with the certificates of a CA.
struct Files(tempfile::TempDir);

impl Files {
    /// Creates the CA `ca`, and uses it to sign the `server` and `client` certificates.
    fn new() -> Files {
        require_redis("redis-cli");
        let probe = Command::new("redis-cli").args(["--tls", "--version"]).output().unwrap();
        assert!(probe.status.success(), "this test needs a redis-cli that was built with TLS");

        let files = Files(tempfile::tempdir().expect("a directory"));
        files.own_ca("ca");
        files.certificate("server", "ca", &leaf("server", 2));
        files.certificate("client", "ca", &leaf("client", 2));
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn text(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.path(name), content).expect("written");
    }

    fn new_key(&self, name: &str) -> KeyPair {
        let key = KeyPair::generate().expect("a key");
        self.write(&format!("{name}.key"), &key.serialize_pem());
        key
    }

    /// Creates a self-signed certificate.
    fn own_ca(&self, name: &str) {
        let certificate = authority(name).self_signed(&self.new_key(name)).expect("signed");
        self.write(&format!("{name}.crt"), &certificate.pem());
    }

    /// Creates a certificate signed by `ca`.
    fn certificate(&self, name: &str, ca: &str, params: &CertificateParams) {
        let ca_key = std::fs::read_to_string(self.path(&format!("{ca}.key"))).expect("the CA exists");
        let issuer = Issuer::new(authority(ca), KeyPair::from_pem(&ca_key).expect("a key"));
        let certificate = params.signed_by(&self.new_key(name), &issuer).expect("signed");
        self.write(&format!("{name}.crt"), &certificate.pem());
    }

    /// Starts a server with a plain port and a TLS port.
    fn serve(&self, settings: &[(&str, &str)]) -> (InProcess, SocketAddr) {
        let [plain, tls] = [free_port(), free_port()];
        let plain = plain.port().to_string();
        let tls_port = tls.port().to_string();
        let certificate = self.text("server.crt");
        let key = self.text("server.key");
        let ca = self.text("ca.crt");
        let own = [("port", &*plain), ("tls-port", &tls_port), ("tls-cert-file", &certificate), ("tls-key-file", &key)];
        let server = InProcess::start(&[&own[..], &[("tls-ca-cert-file", &ca)], settings].concat());
        (server, tls)
    }

    /// Sends a command over TLS, with the certificate `own` if there is one; returns the output.
    fn ask(&self, server: SocketAddr, own: Option<&str>, command: &[&str]) -> String {
        let mut client = Command::new("redis-cli");
        client.args(["--tls", "-h", "127.0.0.1", "-p", &server.port().to_string(), "--cacert", &self.text("ca.crt")]);
        if let Some(own) = own {
            client.args(["--cert", &self.text(&format!("{own}.crt")), "--key", &self.text(&format!("{own}.key"))]);
        }
        let done = client.args(command).output().expect("redis-cli runs");
        String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).trim_end().to_owned()
    }
}

fn info(client: &mut Raw) -> String {
    client.send("INFO tls\r\n");
    String::from_utf8(client.bulk().expect("text")).expect("text")
}

/// Returns the serial number of the certificate in use.
fn serial(client: &mut Raw) -> String {
    info(client).lines().find(|line| line.starts_with("tls_server_cert_serial")).expect("a certificate").to_owned()
}

#[test]
#[ignore = "needs Redis"]
fn client_certificates_are_checked_as_configured() {
    let files = Files::new();
    files.own_ca("stranger-ca");
    files.certificate("stranger", "stranger-ca", &leaf("stranger", 2));
    let (server, tls) = files.serve(&[]);
    let ping = |own| files.ask(tls, own, &["PING"]) == "PONG";
    let mut admin = server.connect();
    for (checks, [with, without, strange]) in
        [("yes", [true, false, false]), ("optional", [true, true, false]), ("no", [true, true, true])]
    {
        admin.ask(&format!("CONFIG SET tls-auth-clients {checks}"), "+OK\r\n");
        assert_eq!([ping(Some("client")), ping(None), ping(Some("stranger"))], [with, without, strange], "{checks}");
    }

    for version in ["TLSv1.2", "TLSv1.3"] {
        admin.ask(&format!("CONFIG SET tls-protocols {version}"), "+OK\r\n");
        assert!(ping(None), "{version}");
    }

    let value = "x".repeat(1_000_000);
    assert_eq!(files.ask(tls, None, &["SET", "key", &value[..100_000]]), "OK");
    admin.ask("APPEND key y", ":100001\r\n");
    assert_eq!(files.ask(tls, None, &["GET", "key"]), value[..100_000].to_owned() + "y");
}

#[test]
#[ignore = "needs Redis"]
fn a_certificate_names_its_user() {
    let files = Files::new();
    let mut app = leaf("app", 2);
    app.subject_alt_names =
        ["spiffe://shop/none", "spiffe://shop/app"].map(|uri| SanType::URI(uri.try_into().expect("ASCII"))).into();
    files.certificate("app", "ca", &app);
    let (server, tls) = files.serve(&[]);
    let mut admin = server.connect();
    for user in ["app", "spiffe://shop/app"] {
        admin.ask(&format!("ACL SETUSER {user} on +acl|whoami"), "+OK\r\n");
    }

    for (field, users) in
        [("off", ["default"; 2]), ("CN", ["app", "default"]), ("uri", ["spiffe://shop/app", "default"])]
    {
        admin.ask(&format!("CONFIG SET tls-auth-clients-user {field}"), "+OK\r\n");
        assert_eq!(["app", "client"].map(|own| files.ask(tls, Some(own), &["ACL", "WHOAMI"])), users, "{field}");
    }

    assert!(files.ask(tls, Some("app"), &["SET", "key", "1"]).contains("NOPERM"));
    admin.ask("ACL SETUSER spiffe://shop/app off", "+OK\r\n");
    assert_eq!(files.ask(tls, Some("app"), &["ACL", "WHOAMI"]), "default");
}

#[test]
#[ignore = "needs Redis"]
fn a_replica_over_tls_announces_its_tls_port() {
    let files = Files::new();
    let (master, tls) = files.serve(&[]);
    let (replica, own) = files.serve(&[("tls-replication", "yes")]);
    crate::replica::follow(replica.address(), tls);
    let mut client = master.connect();
    let began = std::time::Instant::now();
    loop {
        client.send("INFO replication\r\n");
        let response = String::from_utf8(client.bulk().expect("text")).expect("text");
        if response.contains("slave0") || began.elapsed() > crate::replica::TIMEOUT {
            return assert!(response.contains(&format!(",port={},", own.port())), "{response}");
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_replica_says_which_names_its_master_has() {
    let files = Files::new();
    let (_master, tls) = files.serve(&[]);
    let (replica, _) = files.serve(&[("tls-replication", "yes"), ("tls-master-name", "db1")]);
    let mut client = replica.connect();
    client.ask(&format!("REPLICAOF 127.0.0.1 {}", tls.port()), "+OK\r\n");
    eventually("the link fails", || {
        client.send("INFO replication\r\n");
        String::from_utf8_lossy(&client.bulk().expect("text")).contains("valid for 127.0.0.1, but not for db1")
    });
}

#[test]
#[ignore = "needs Redis"]
#[cfg(target_os = "linux")]
fn a_cluster_gives_tls_clients_its_tls_port() {
    for is_tls_only in [true, false] {
        let files = Files::new();
        let [node, tls, _] = crate::cluster::free_addresses()[..] else { panic!("three addresses") };
        let [port, tls_port] = [node, tls].map(|address| address.port().to_string());
        let [certificate, key, ca, dir] = ["server.crt", "server.key", "ca.crt", "data"].map(|name| files.text(name));
        let port_flag = if is_tls_only { "--cluster-announce-port" } else { "--port" };
        let flags = format!(
            "{port_flag} {port} --cluster-nodes {node} --cluster-groups 32 --tls-port {tls_port} --tls-cert-file \
             {certificate} --tls-key-file {key} --tls-ca-cert-file {ca}"
        );
        let _server = Process::spawn(dir.as_ref(), &Vec::from_iter(flags.split(' ')), tls);

        let lists =
            |command: &[&str], port: &str| files.ask(tls, Some("client"), command).lines().any(|line| line == port);
        eventually("the node has slots", || lists(&["CLUSTER", "SLOTS"], &tls_port));
        assert!(lists(&["EVAL", "return redis.call('cluster', 'slots')", "0"], &tls_port));
        assert!(lists(&["CLUSTER", "SHARDS"], &tls_port));
        assert_eq!(lists(&["CLUSTER", "SHARDS"], &port), !is_tls_only);
    }
}

/// An X.509 version 1 server certificate, which newer tools cannot create. It is valid for a century, and has a test
/// key.
const VERSION_1: [(&str, &str); 3] = [
    ("ca.crt", include_str!("tls_version_1/ca.crt")),
    ("server.crt", include_str!("tls_version_1/server.crt")),
    ("server.key", include_str!("tls_version_1/server.key")),
];

#[test]
#[ignore = "needs Redis"]
fn certificates_of_version_1_are_served() {
    let files = Files::new();
    for (name, content) in VERSION_1 {
        files.write(name, content);
    }
    let (_server, tls) = files.serve(&[("tls-auth-clients", "no")]);
    assert_eq!(files.ask(tls, None, &["PING"]), "PONG");
}

#[test]
#[ignore = "needs Redis"]
fn the_ca_file_completes_the_chain() {
    let files = Files::new();
    files.certificate("upper", "ca", &authority("upper"));
    files.certificate("lower", "upper", &authority("lower"));
    files.certificate("server", "lower", &leaf("server", 2));
    let all = ["ca.crt", "upper.crt", "lower.crt"].map(|name| std::fs::read(files.path(name)).expect("a file"));
    std::fs::write(files.path("all.crt"), all.concat()).expect("written");
    let (_server, tls) = files.serve(&[("tls-ca-cert-file", &files.text("all.crt"))]);
    assert_eq!(files.ask(tls, Some("client"), &["PING"]), "PONG", "the client trusts only the root CA");
}

#[test]
#[ignore = "needs Redis"]
fn one_self_signed_certificate_serves_clients_and_replicas() {
    let files = Files::new();
    std::fs::rename(files.path("ca.crt"), files.path("first.crt")).expect("renamed");
    std::fs::rename(files.path("ca.key"), files.path("first.key")).expect("renamed");
    // This CA has the same name as the first, but a different key.
    files.own_ca("ca");
    let certificate = files.text("ca.crt");
    let key = files.text("ca.key");
    let settings = [("tls-cert-file", &*certificate), ("tls-key-file", &key), ("tls-replication", "yes")];
    let [(_master, tls), (replica, _)] = [files.serve(&settings), files.serve(&settings)];
    assert_eq!(files.ask(tls, Some("ca"), &["SET", "key", "1"]), "OK");
    assert_ne!(files.ask(tls, Some("first"), &["PING"]), "PONG");
    replica.connect().ask(&format!("REPLICAOF 127.0.0.1 {}", tls.port()), "+OK\r\n");
    eventually("the replica has a copy", || replica.connect().line_after("EXISTS key") == ":1\r\n");
}

#[test]
#[ignore = "needs Redis"]
fn a_plaintext_client_gets_an_error() {
    let files = Files::new();
    let (_server, tls) = files.serve(&[]);
    for request in ["PING\r\n", "*1\r\n$4\r\nPING\r\n"] {
        let mut client = Raw::connect(tls);
        client.send(request);
        assert_eq!(client.rest(), "-ERR this port speaks TLS\r\n");
    }
}

#[test]
#[ignore = "needs Redis"]
fn renewed_certificates_are_reloaded() {
    let files = Files::new();
    let (server, tls) = files.serve(&[("tls-auto-reload-interval", "0"), ("tls-auth-clients", "no")]);
    let mut admin = server.connect();
    assert!(info(&mut admin).contains("tls_server_cert_expires_in_seconds:17"));
    let before = serial(&mut admin);
    let renew = || {
        files.certificate("renewed", "ca", &leaf("renewed", 5));
        std::fs::copy(files.path("renewed.crt"), files.path("server.crt")).expect("copied");
    };
    renew();
    let set =
        format!("CONFIG SET tls-cert-file {} tls-key-file {}", files.text("server.crt"), files.text("server.key"));
    assert!(admin.line_after(&set).contains("is not the key of the certificate in"));
    assert_eq!(serial(&mut admin), before);
    assert_eq!(files.ask(tls, None, &["PING"]), "PONG", "the old certificate is in use");
    std::fs::copy(files.path("renewed.key"), files.path("server.key")).expect("copied");
    admin.ask(&set, "+OK\r\n");
    assert!(info(&mut admin).contains("tls_server_cert_expires_in_seconds:43"));
    admin.ask("CONFIG SET tls-auto-reload-interval 1", "+OK\r\n");
    let before = serial(&mut admin);
    renew();
    std::fs::copy(files.path("renewed.key"), files.path("server.key")).expect("copied");
    eventually("the certificate is replaced", || serial(&mut admin) != before);
    assert_eq!(files.ask(tls, None, &["PING"]), "PONG");
}

#[test]
#[ignore = "needs Redis"]
fn the_port_opens_and_closes_while_the_server_runs() {
    let files = Files::new();
    let server = InProcess::start(&[("tls-auth-clients", "no")]);
    let mut admin = server.connect();
    let [first, second] = [free_port(), free_port()];
    let refusal = admin.line_after(&format!("CONFIG SET tls-port {}", first.port()));
    assert!(refusal.contains("tls-port needs tls-cert-file and tls-key-file"), "{refusal}");
    let named = format!("tls-cert-file {} tls-key-file {}", files.text("server.crt"), files.text("server.key"));
    admin.ask(&format!("CONFIG SET tls-port {} {named}", first.port()), "+OK\r\n");
    assert_eq!(files.ask(first, None, &["PING"]), "PONG");
    admin.ask(&format!("CONFIG SET tls-port {}", second.port()), "+OK\r\n");
    assert_eq!(files.ask(second, None, &["PING"]), "PONG");
    assert!(std::net::TcpStream::connect(first).is_err(), "the old port is free");
    admin.ask("CONFIG SET port 0", "+OK\r\n");
    assert!(std::net::TcpStream::connect(server.address()).is_err(), "the plain port is closed");
    assert!(admin.line_after("CONFIG SET tls-port 0").contains("clients would have no port"));
    let plain = free_port();
    admin.ask(&format!("CONFIG SET tls-port 0 port {}", plain.port()), "+OK\r\n");
    assert!(std::net::TcpStream::connect(second).is_err(), "the TLS port is closed");
    Raw::connect(plain).ask("PING", "+PONG\r\n");
}

#[test]
#[ignore = "needs Redis"]
fn unusable_files_are_refused_with_a_remedy() {
    let files = Files::new();
    let mut expired = leaf("expired", 0);
    expired.not_after -= DAY;
    files.certificate("expired", "ca", &expired);

    // The PEM label marks the key as encrypted.
    files.write("locked.key", &files.new_key("locked").serialize_pem().replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY"));
    files.write("names", "no PEM");
    let server = InProcess::start(&[]);
    let mut admin = server.connect();
    let port = free_port().port();

    for (certificate, key, ca, expected) in [
        ("server.crt", "server.key", "", "set tls-ca-cert-file or tls-ca-cert-dir"),
        ("server.crt", "locked.key", "ca.crt", "decrypt it with `openssl pkey -in "),
        ("server.crt", "client.key", "ca.crt", "is not the key of the certificate in "),
        ("expired.crt", "expired.key", "ca.crt", "has expired at "),
        ("absent.crt", "server.key", "ca.crt", "cannot be read: "),
        ("server.key", "server.key", "ca.crt", "has no certificate"),
        ("server.crt", "server.crt", "ca.crt", "has no private key"),
        ("server.crt", "server.key", "names", "has no certificate"),
    ] {
        let [certificate, key] = [certificate, key].map(|name| files.text(name));
        let ca = if ca.is_empty() { "\"\"".to_owned() } else { files.text(ca) };
        let set =
            format!("CONFIG SET tls-port {port} tls-cert-file {certificate} tls-key-file {key} tls-ca-cert-file {ca}");
        let refusal = admin.line_after(&set);
        assert!(refusal.contains(expected), "{refusal}");
        admin.ask("CONFIG GET tls-port", "*2\r\n$8\r\ntls-port\r\n$1\r\n0\r\n");
    }
}
