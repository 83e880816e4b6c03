//! Certificates and private keys: `CONFIG SET` either accepts a file or names it in the error.

use super::scratch::Scratch;
use super::server::ask;
use aidb_engine::base::coding::Decoder;

/// Returns `der` as a section of a PEM file.
fn pem(label: &str, der: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = format!("-----BEGIN {label}-----\n");
    for chunk in der.chunks(3) {
        let bits = (0..3).fold(0, |bits, at| bits << 8 | usize::from(*chunk.get(at).unwrap_or(&0)));
        let digit = |at: usize| if at > chunk.len() { '=' } else { char::from(DIGITS[bits >> (18 - 6 * at) & 63]) };
        text.extend((0..4).map(digit));
    }
    text + &format!("\n-----END {label}-----\n")
}

/// Builds a PEM file from `input`, whose slices are a DER private key and certificates. The remainder is appended as
/// is.
pub fn files(input: &[u8]) {
    let mut decoder = Decoder::new(input);
    let mut file = Vec::new();
    let mut rest = input;
    while let Some(der) = decoder.slice() {
        file.extend(pem(if file.is_empty() { "PRIVATE KEY" } else { "CERTIFICATE" }, der).bytes());
        rest = decoder.rest();
    }
    file.extend(rest);
    let dir = Scratch::with("tls", &[("all.pem", &file)]);
    let path = dir.0.join("all.pem").display().to_string();
    let set = ["CONFIG", "SET", "tls-cert-file", &path, "tls-key-file", &path, "tls-ca-cert-file", &path];
    let reply =
        ask(&[&[&set[..], &["tls-replication", "yes"]].concat().into_iter().map(str::as_bytes).collect::<Vec<_>>()]);
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply == "+OK\r\n" || reply.starts_with("-ERR ") && reply.contains(&path), "{reply}");
    assert_eq!(ask(&[&[b"CONFIG", b"SET", b"tls-replication", b"no"]]), b"+OK\r\n");
}
