//! Typed settings: [`Setting`] identifies a setting, and [`SettingValue`] parses and formats its value.

use aidb_engine::base::release::Release;
use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::parameters::{Parameter, bytes_of};
use super::{AppendFsync, DebugCommand, EngineKind, SavePoint, Secret};
use crate::error::ServerError;
use aidb_engine::lsm::Compression;
use aidb_redis::command::module_settings::ForeignTypes;

/// A setting whose values have the type `T`. It is displayed as its name.
pub(crate) struct Setting<T> {
    pub(crate) parameter: &'static Parameter,
    value: PhantomData<fn() -> T>,
}

impl<T> Clone for Setting<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Setting<T> {}

impl<T> fmt::Display for Setting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.parameter.name)
    }
}

impl<T: SettingValue> Setting<T> {
    pub(super) const fn new(parameter: &'static Parameter) -> Setting<T> {
        Setting { parameter, value: PhantomData }
    }

    pub(crate) const fn name(self) -> &'static str {
        self.parameter.name
    }

    pub(super) fn default(self) -> T {
        T::parse(self.parameter.default).expect("a default has the type of its setting")
    }
}

/// The value of a setting.
pub(crate) trait SettingValue: Sized {
    /// Parses a text of the setting's [kind](Parameter::kind), with words in lower case.
    fn parse(text: &str) -> Result<Self, ServerError>;

    /// Returns the text that `CONFIG GET` shows. [`parse`](Self::parse) accepts it.
    fn show(&self) -> String;
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl SettingValue for $type {
            fn parse(text: &str) -> Result<$type, ServerError> {
                let number = text.parse().ok().or_else(|| bytes_of(text)?.try_into().ok());
                number.ok_or_else(|| "argument is too large for this machine".into())
            }

            fn show(&self) -> String {
                self.to_string()
            }
        }
    )*};
}

integers!(u16, u32, u64, usize, i64);

/// Maps enum variants to configuration keywords, optionally declaring the enum too.
macro_rules! words {
    ($(#[$doc:meta])+ enum $type:ident { $($variant:ident = $word:literal),* }) => {
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum $type { $($variant),* }

        words!($type { $($variant = $word),* });
    };
    ($type:ident { $($variant:ident = $word:literal),* }) => {
        impl $type {
            pub(super) const WORDS: &[&str] = &[$($word),*];

            pub(crate) fn word(self) -> &'static str {
                match self {
                    $($type::$variant => $word,)*
                }
            }
        }

        impl SettingValue for $type {
            fn parse(text: &str) -> Result<$type, ServerError> {
                match text {
                    $($word => Ok($type::$variant),)*
                    _ => Err("argument is not a recognized value".into()),
                }
            }

            fn show(&self) -> String {
                self.word().to_owned()
            }
        }
    };
}

words!(AppendFsync { EverySecond = "everysec", Always = "always", No = "no" });
words!(DebugCommand { No = "no", Yes = "yes", Local = "local" });
words!(EngineKind { Aidb = "aidb", Memory = "memory" });
words! {
    /// The channels that a new user may access.
    enum DefaultChannels { All = "allchannels", None = "resetchannels" }
}
words! {
    /// The log line format.
    enum LogFormat { Legacy = "legacy", Logfmt = "logfmt", Json = "json" }
}
words! {
    /// The process supervisor to notify.
    enum Supervisor { No = "no", Upstart = "upstart", Systemd = "systemd", Auto = "auto" }
}
words! {
    /// Which nodes' clients receive this node's keyspace events.
    enum EventScope { Own = "own", All = "all" }
}
words! {
    /// The number of slot groups.
    enum Groups { One = "1", Many = "32" }
}
words! {
    /// The address type used in redirects.
    enum EndpointType { Ip = "ip", Hostname = "hostname", Unknown = "unknown-endpoint" }
}
words! {
    /// How a replica loads a full resync. Valkey and Redis use different keywords for flushing the data first.
    enum DisklessLoad { Disabled = "disabled", OnEmpty = "on-empty-db", Swap = "swapdb", FlushBeforeLoad = "flush-before-load", Flush = "flushdb" }
}
words! {
    /// Whether TLS clients must present a certificate.
    enum ClientAuth { Yes = "yes", No = "no", Optional = "optional" }
}
words! {
    /// The compression algorithm for data files.
    enum Codec { Lz4 = "lz4", Zstd = "zstd", None = "none" }
}

impl From<Codec> for Compression {
    fn from(codec: Codec) -> Compression {
        match codec {
            Codec::Lz4 => Compression::Lz4,
            Codec::Zstd => Compression::Zstd,
            Codec::None => Compression::None,
        }
    }
}

/// Implements [`SettingValue`] from a parsing expression and a formatting expression.
macro_rules! value {
    ($type:ty, |$text:ident| $parse:expr, |$value:ident| $show:expr) => {
        impl SettingValue for $type {
            fn parse($text: &str) -> Result<$type, ServerError> {
                Ok($parse)
            }

            fn show(&self) -> String {
                let $value = self;
                $show
            }
        }
    };
}

value!(bool, |text| text == "yes", |flag| if *flag { "yes" } else { "no" }.to_owned());
value!(String, |text| text.to_owned(), |text| text.clone());
value!(Secret, |text| Secret::new(text), |secret| secret.reveal().to_owned());
value!(PathBuf, |text| text.into(), |path| path.display().to_string());
value!(Duration, |seconds| Duration::from_secs(u64::parse(seconds)?), |time| time.as_secs().to_string());
value!(Vec<String>, |text| text.split_whitespace().map(str::to_owned).collect(), |words| words.join(" "));
value!(ForeignTypes, |text| text.parse::<ForeignTypes>()?, |types| types.to_string());
value!(Vec<SavePoint>, |text| SavePoint::parse_all(text).ok_or("Invalid save parameters")?, |all| SavePoint::join(all));

impl SettingValue for Option<IpAddr> {
    fn parse(text: &str) -> Result<Option<IpAddr>, ServerError> {
        if text.is_empty() {
            return Ok(None);
        }
        text.parse().map(Some).map_err(|_| "argument must be an IP address of this machine".into())
    }

    fn show(&self) -> String {
        self.map(|address| address.to_string()).unwrap_or_default()
    }
}

impl SettingValue for Option<Release> {
    fn parse(text: &str) -> Result<Option<Release>, ServerError> {
        if text.is_empty() {
            return Ok(None);
        }
        let previous = Release::PREVIOUS;
        let release = text.parse().ok().filter(|release| *release >= previous).ok_or_else(|| {
            format!("a downgrade reaches back only to {previous}: remove that setting, or change it to {previous}")
        })?;
        Ok(Some(release))
    }

    fn show(&self) -> String {
        self.map(|release| release.to_string()).unwrap_or_default()
    }
}

/// A master's host and port.
pub(crate) type Master = (String, u16);

impl SettingValue for Option<Master> {
    fn parse(text: &str) -> Result<Option<Master>, ServerError> {
        match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            _ if text.is_empty() || text.eq_ignore_ascii_case("no one") => Ok(None),
            [host, port] if let Ok(port) = port.parse() => Ok(Some((host.to_owned(), port))),
            _ => Err("expected the master's host and port, such as \"10.0.0.1 6379\"".into()),
        }
    }

    fn show(&self) -> String {
        self.as_ref().map(|(host, port)| format!("{host} {port}")).unwrap_or_default()
    }
}

/// File permission bits.
#[derive(Clone, Copy)]
pub(crate) struct FileMode(pub(crate) u32);

impl SettingValue for FileMode {
    fn parse(text: &str) -> Result<FileMode, ServerError> {
        let digits = text.strip_prefix("0o").unwrap_or(text);
        let mode = u32::from_str_radix(digits, 8).ok().filter(|mode| *mode <= 0o777);
        Ok(FileMode(mode.ok_or("Invalid octal permissions: for example 770")?))
    }

    fn show(&self) -> String {
        format!("{:o}", self.0)
    }
}

/// A false positive rate.
#[derive(Clone, Copy)]
pub(crate) struct ErrorRate(pub(crate) f64);

impl SettingValue for ErrorRate {
    fn parse(text: &str) -> Result<ErrorRate, ServerError> {
        let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate < 1.0);
        Ok(ErrorRate(rate.ok_or("argument must be a number above 0 and below 1, such as 0.001")?))
    }

    fn show(&self) -> String {
        self.0.to_string()
    }
}

/// A size in bytes, or a percentage of `maxmemory`.
#[derive(Clone, Copy)]
pub(crate) enum BytesOrPercent {
    Bytes(u64),
    Percent(u64),
}

impl SettingValue for BytesOrPercent {
    fn parse(text: &str) -> Result<BytesOrPercent, ServerError> {
        let part = text.strip_suffix('%').and_then(|part| part.parse().ok()).filter(|part| *part <= 100);
        let bytes = bytes_of(text).map(|bytes| BytesOrPercent::Bytes(bytes.unsigned_abs()));
        Ok(bytes
            .or(part.map(BytesOrPercent::Percent))
            .ok_or("argument must be a memory or percent value, such as 100mb or 5%")?)
    }

    fn show(&self) -> String {
        match self {
            BytesOrPercent::Bytes(bytes) => bytes.to_string(),
            BytesOrPercent::Percent(part) => format!("{part}%"),
        }
    }
}
