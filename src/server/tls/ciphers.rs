//! Selects TLS versions and cipher suites from `tls-protocols`, `tls-ciphers` and `tls-ciphersuites`, which use OpenSSL
//! syntax.
//!
//! rustls has nine suites, all AEAD with forward secrecy. `HIGH` and `DEFAULT` select all of them, a keyword such as
//! `AES256` selects a subset, and a full name selects one. As in OpenSSL, `A+B` is an intersection, `-A` removes
//! suites and `!A` excludes them for good. Suites are preferred in the order listed, ignoring `+A` and `@STRENGTH`.
//!
//! In OpenSSL, `RSA` means RSA key exchange, which no suite uses. Here it adds the suites for RSA certificates, because
//! earlier releases accepted such lists, and it removes none.

use rustls::crypto::ring::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, TLS13_AES_128_GCM_SHA256,
    TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::{CryptoProvider, ring};
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use crate::config::value::Setting;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};

/// Keywords that select every suite.
const ALL: [&str; 9] = ["ALL", "DEFAULT", "HIGH", "TLSV1.2", "ECDH", "ECDHE", "KECDHE", "EECDH", "KEECDH"];
/// TLS 1.2 cipher suites, each with its OpenSSL name and matching keywords.
const CIPHERS: [(&str, &[&str], SupportedCipherSuite); 6] = [
    (
        "ECDHE-ECDSA-AES256-GCM-SHA384",
        &["AES256", "AES", "AESGCM", "FIPS", "ECDSA", "AECDSA"],
        TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        &["AES128", "AES", "AESGCM", "FIPS", "ECDSA", "AECDSA"],
        TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    ("ECDHE-ECDSA-CHACHA20-POLY1305", &["CHACHA20", "ECDSA", "AECDSA"], TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    (
        "ECDHE-RSA-AES256-GCM-SHA384",
        &["AES256", "AES", "AESGCM", "FIPS", "RSA", "ARSA"],
        TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "ECDHE-RSA-AES128-GCM-SHA256",
        &["AES128", "AES", "AESGCM", "FIPS", "RSA", "ARSA"],
        TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ),
    ("ECDHE-RSA-CHACHA20-POLY1305", &["CHACHA20", "RSA", "ARSA"], TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
];
/// TLS 1.3 cipher suites.
const CIPHERSUITES: [(&str, &[&str], SupportedCipherSuite); 3] = [
    ("TLS_AES_256_GCM_SHA384", &[], TLS13_AES_256_GCM_SHA384),
    ("TLS_AES_128_GCM_SHA256", &[], TLS13_AES_128_GCM_SHA256),
    ("TLS_CHACHA20_POLY1305_SHA256", &[], TLS13_CHACHA20_POLY1305_SHA256),
];
/// Obsolete protocol versions that OpenSSL may support but this server does not.
const OLD_PROTOCOLS: [&str; 4] = ["SSLv2", "SSLv3", "TLSv1", "TLSv1.1"];

/// Returns a crypto provider restricted to the configured cipher suites.
///
/// # Errors
/// Fails if a list selects no suite. The message lists the supported ones.
pub(super) fn provider(config: &Config) -> Result<CryptoProvider, ServerError> {
    let mut chosen = select_suites(config, setting::TLS_CIPHERSUITES, &CIPHERSUITES)?;
    chosen.extend(select_suites(config, setting::TLS_CIPHERS, &CIPHERS)?);
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without cmake")]
    let provider = ring::default_provider();
    Ok(CryptoProvider { cipher_suites: chosen, ..provider })
}

type Suite = (&'static str, &'static [&'static str], SupportedCipherSuite);

fn select_suites(
    config: &Config,
    setting: Setting<String>,
    suites: &[Suite],
) -> Result<Vec<SupportedCipherSuite>, ServerError> {
    let text = config.value(setting);
    let list = if text.trim().is_empty() { "ALL" } else { &text };
    let mut chosen = Vec::new();
    let mut banned = Vec::new();
    for word in list.split([':', ',', ' ', ';']).filter(|word| !word.is_empty() && !word.starts_with(['+', '@'])) {
        let (adds, kinds) = word.strip_prefix(['!', '-']).map_or((true, word), |rest| (false, rest));
        if !adds && kinds.split('+').any(|kind| kind.eq_ignore_ascii_case("RSA")) {
            continue;
        }

        for (name, keywords, suite) in suites {
            let matches_suite = |kind: &str| {
                let kind = kind.to_ascii_uppercase();
                kind == *name || keywords.contains(&&*kind) || ALL.contains(&&*kind)
            };
            if !kinds.split('+').all(matches_suite) {
                continue;
            }
            if word.starts_with('!') {
                banned.push(*suite);
            } else if !adds {
                chosen.retain(|other| other != suite);
            } else if !chosen.contains(suite) {
                chosen.push(*suite);
            }
        }
    }

    chosen.retain(|suite| !banned.contains(suite));
    if chosen.is_empty() {
        let names: Vec<&str> = suites.iter().map(|(name, ..)| *name).collect();
        return Err(failure!("{setting} \"{text}\" leaves no cipher; choose from {}", names.join(":")));
    }
    Ok(chosen)
}

/// Parses the `tls-protocols` setting.
///
/// # Errors
/// Fails if a version is unknown or none of the listed versions is supported.
pub(super) fn versions(config: &Config) -> Result<Vec<&'static SupportedProtocolVersion>, ServerError> {
    let text = config.value(setting::TLS_PROTOCOLS);
    let mut versions = Vec::new();
    for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
        match word.to_ascii_lowercase().as_str() {
            "tlsv1.2" => versions.push(&TLS12),
            "tlsv1.3" => versions.push(&TLS13),
            _ if OLD_PROTOCOLS.iter().any(|old| old.eq_ignore_ascii_case(word)) => {
                tracing::warn!(protocol = %word, "tls-protocols: ignoring an insecure TLS protocol");
            }
            _ => return Err(failure!("tls-protocols: unknown version {word}; choose from TLSv1.2 and TLSv1.3")),
        }
    }

    if versions.is_empty() && !text.trim().is_empty() {
        return Err(failure!("tls-protocols \"{text}\" leaves no version; choose from TLSv1.2 and TLSv1.3"));
    }
    Ok(if versions.is_empty() { vec![&TLS13, &TLS12] } else { versions })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_with(setting: &str, value: &str) -> Config {
        let mut config = Config::default();
        config.set(setting, value).unwrap();
        config
    }

    #[test]
    fn openssl_keywords_select_ciphers() {
        let count =
            |setting, value| provider(&config_with(setting, value)).map(|provider| provider.cipher_suites.len() - 3);
        for (words, expected) in [
            ("", 6),
            ("DEFAULT:!MEDIUM", 6),
            ("HIGH:!aNULL:!MD5:@STRENGTH", 6),
            ("ECDHE+AESGCM:ECDHE+CHACHA20:!aRSA", 3),
            ("ecdhe-rsa-aes256-gcm-sha384", 1),
            ("AES256:-ECDSA", 1),
            ("!AES256:ALL", 4),
            ("-AES256:ALL", 6),
            ("HIGH:!RSA:!RSA+AES", 6),
            ("ECDH+AESGCM:DH+AESGCM:RSA+AESGCM:!aNULL:!MD5", 4),
        ] {
            assert_eq!(count("tls-ciphers", words), Ok(expected), "{words}");
        }

        assert!(
            count("tls-ciphers", "RC4-SHA")
                .unwrap_err()
                .to_string()
                .contains("choose from ECDHE-ECDSA-AES256-GCM-SHA384:")
        );
        let suites = provider(&config_with("tls-ciphersuites", "TLS_AES_128_GCM_SHA256")).unwrap().cipher_suites;
        assert_eq!(suites.len(), 7);
    }

    #[test]
    #[ignore = "long: runs openssl for several hundred lists"]
    fn lists_select_the_same_ciphers_as_in_openssl() {
        let keywords = "ALL COMPLEMENTOFDEFAULT COMPLEMENTOFALL HIGH MEDIUM LOW FIPS eNULL aNULL NULL kRSA aRSA DH kDHE kEDH \
            DHE EDH ADH aDSS DSS ECDH kECDH kECDHE kEECDH ECDHE EECDH AECDH aECDH aECDSA ECDSA TLSv1.2 TLSv1.0 TLSv1 SSLv3 \
            AES AES128 AES256 AESGCM AESCCM ARIA CAMELLIA CHACHA20 3DES RC4 MD5 SHA SHA1 SHA256 SHA384 PSK kECDHEPSK SRP";
        let lists = keywords.split(' ').flat_map(|word| {
            ["*", "ALL:!*", "ALL:-*:AES128", "*+AES256", "ALL:!*+aRSA", "DEFAULT:+*"]
                .map(|list| list.replace('*', word))
        });
        for list in lists {
            let output = std::process::Command::new("openssl").args(["ciphers", &list]).output().expect("openssl runs");
            let names = String::from_utf8(output.stdout).unwrap();
            let ours =
                provider(&config_with("tls-ciphers", &list)).map_or(Vec::new(), |provider| provider.cipher_suites);
            for (name, _, suite) in &CIPHERS {
                assert_eq!(ours.contains(suite), names.trim().split(':').any(|it| it == *name), "{name} in {list}");
            }
        }
    }

    #[test]
    fn suites_keep_the_configured_order() {
        let config = config_with("tls-ciphersuites", "TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256");
        let suites = provider(&config).unwrap().cipher_suites;
        assert_eq!(suites[..2], [TLS13_CHACHA20_POLY1305_SHA256, TLS13_AES_128_GCM_SHA256]);
    }

    #[test]
    fn old_protocols_are_left_out() {
        let count = |value| versions(&config_with("tls-protocols", value)).map(|versions| versions.len());
        assert_eq!([count(""), count("TLSv1.3"), count("TLSv1.1 TLSv1.2")], [Ok(2), Ok(1), Ok(1)]);
        assert!(count("TLSv1 SSLv3").unwrap_err().to_string().contains("leaves no version"));
        assert!(count("TLSv2").unwrap_err().to_string().contains("unknown version"));
    }
}
