//! [`Settings`]: the settings of a running server.
//!
//! **Invariant:** updates are serialized from the initial read until the new settings are applied, so no update is
//! lost. **Tripped by** `server_settings_unlocked`.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::event_classes::EventClasses;
use super::value::{EventScope, Setting, SettingValue};
use super::{AppendFsync, Config, setting};
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_env::Mutex;
use aidb_env::planted;

/// Callback that applies new settings. It also receives the previous ones.
type ApplyFn = dyn Fn(&Config, &Config) + Send + Sync;

/// The active configuration.
#[derive(Default)]
pub(crate) struct Settings {
    current: Mutex<Arc<Config>>,
    /// Serializes updates. Never held during a request to other cluster nodes.
    writer: Mutex<()>,
    apply: OnceLock<Box<ApplyFn>>,
    // Lock-free copies of the settings that are read for every batch or timer tick.
    syncs_always: AtomicBool,
    syncs_every_second: AtomicBool,
    bulk_bytes_max: AtomicI64,
    query_buffer_bytes_max: AtomicU64,
    reply_bytes_max: AtomicU64,
    events: AtomicU32,
    spreads_events: AtomicBool,
    has_name_index: AtomicBool,
}

impl Settings {
    pub(crate) fn new(config: Config) -> Settings {
        let settings = Settings::default();
        settings.cache_hot_settings(&config);
        *settings.current.lock() = Arc::new(config);
        settings
    }

    /// Registers the callback that applies configuration changes.
    pub(crate) fn on_change(&self, apply: impl Fn(&Config, &Config) + Send + Sync + 'static) {
        assert!(self.apply.set(Box::new(apply)).is_ok(), "settings belong to one server");
    }

    pub(crate) fn get(&self) -> Arc<Config> {
        self.current.lock().clone()
    }

    pub(crate) fn value<T: SettingValue>(&self, setting: Setting<T>) -> T {
        self.get().value(setting)
    }

    /// Replaces the configuration with the result of `change`, unless that fails.
    pub(crate) fn try_update<E>(&self, change: impl FnOnce(&Config) -> Result<Config, E>) -> Result<(), E> {
        // The lock holder may be doing disk I/O, so avoid blocking the runtime while waiting.
        let _writer = self.writer.try_lock().unwrap_or_else(|| run_blocking(|| self.writer.lock()));
        planted!("server_settings_unlocked" => drop(_writer));
        let before = self.get();
        let next = change(&before)?;
        self.cache_hot_settings(&next);
        if let Some(apply) = self.apply.get() {
            apply(&before, &next);
        }
        *self.current.lock() = Arc::new(next);
        Ok(())
    }

    /// Applies an infallible change to the settings.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Config)) {
        let Ok(()) = self.try_update(|config| {
            let mut next = config.clone();
            change(&mut next);
            Ok::<_, std::convert::Infallible>(next)
        });
    }

    /// Records a setting that a command has changed, for `CONFIG GET` and `CONFIG REWRITE`.
    pub(crate) fn set<T: SettingValue>(&self, setting: Setting<T>, value: &T) {
        self.update(|config| config.store(setting.name(), &value.show()).expect("a formatted value parses back"));
    }

    fn cache_hot_settings(&self, config: &Config) {
        let reply_limit = config.value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).for_normal_clients();
        self.syncs_always.store(config.syncs_always(), Ordering::Relaxed);
        self.syncs_every_second.store(config.appendfsync == AppendFsync::EverySecond, Ordering::Relaxed);
        self.bulk_bytes_max.store(config.proto_max_bulk_len, Ordering::Relaxed);
        self.query_buffer_bytes_max.store(config.query_buffer_bytes_max, Ordering::Relaxed);
        self.reply_bytes_max.store(reply_limit.hard, Ordering::Relaxed);
        self.has_name_index.store(config.has_name_index(), Ordering::Relaxed);
        self.events.store(config.events.0, Ordering::Relaxed);
        self.spreads_events.store(config.value(setting::CLUSTER_KEYSPACE_EVENTS) == EventScope::All, Ordering::Relaxed);
    }

    /// Returns whether replies to writes wait for a sync.
    pub(crate) fn syncs_always(&self) -> bool {
        self.syncs_always.load(Ordering::Relaxed)
    }

    pub(crate) fn syncs_every_second(&self) -> bool {
        self.syncs_every_second.load(Ordering::Relaxed)
    }

    pub(crate) fn bulk_bytes_max(&self) -> i64 {
        self.bulk_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn query_buffer_bytes_max(&self) -> u64 {
        self.query_buffer_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns the hard limit on a batch's reply size, or 0 if unlimited.
    pub(crate) fn reply_bytes_max(&self) -> u64 {
        self.reply_bytes_max.load(Ordering::Relaxed)
    }

    pub(crate) fn has_name_index(&self) -> bool {
        self.has_name_index.load(Ordering::Relaxed)
    }

    pub(crate) fn events(&self) -> EventClasses {
        EventClasses(self.events.load(Ordering::Relaxed))
    }

    /// Returns whether this node's keyspace events are published on all nodes.
    pub(crate) fn spreads_events(&self) -> bool {
        self.spreads_events.load(Ordering::Relaxed)
    }
}
