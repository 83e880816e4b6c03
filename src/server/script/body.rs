//! The script cache, keyed by digest, and the shebang parser.
//!
//! A script may begin with a line such as `#!lua flags=no-writes,allow-stale`, quoted as on a command line. Without it,
//! a script may do anything.
//!
//! **Limits:** the cache holds 500 evaluated scripts, or fewer if memory is short, and evicts the least recently used
//! one, since programs may generate any number. Scripts of `SCRIPT LOAD` stay until `SCRIPT FLUSH`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::sha1;
use crate::words::split;
#[cfg(target_os = "linux")]
use aidb_engine::base::sort::SharedSort;

const EVALUATED_MAX: usize = 500;
/// The memory of a cached script besides its source.
const ENTRY_BYTES: usize = 300;
/// The flags that scripts and functions may have.
pub(super) const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A parsed script.
#[derive(Debug)]
pub(crate) struct Body {
    pub(crate) digest: String,
    /// The source without the shebang. Its newline is kept so that line numbers do not change.
    pub(crate) code: Vec<u8>,
    /// Whether the script may write; `None` if it has no `#!` line.
    pub(crate) writes: Option<bool>,
    /// Whether the script may run when the server is out of memory.
    pub(crate) allows_oom: bool,
}

impl Body {
    /// Parses the text of a script.
    ///
    /// # Errors
    /// The `#!` line is invalid. The error is the text of the reply.
    pub(crate) fn parse(text: &[u8]) -> Result<Body, Vec<u8>> {
        let digest = sha1::hex(text);
        if !text.starts_with(b"#!") {
            return Ok(Body { digest, code: text.to_vec(), writes: None, allows_oom: false });
        }
        let Some(end) = text.iter().position(|&byte| byte == b'\n') else {
            return Err(b"ERR Invalid script shebang".to_vec());
        };
        let words = split(&text[..end]).map_err(|_| b"ERR Invalid engine in script shebang")?;
        let (engine, options) = words.split_first().expect("the line starts with #!");
        if engine != b"#!lua" {
            return Err([b"ERR Unexpected engine in script shebang: ", &engine[..]].concat());
        }

        let mut writes = true;
        let mut allows_oom = false;
        for word in options {
            let Some(flags) = word.strip_prefix(b"flags=") else {
                return Err([b"ERR Unknown lua shebang option: ", &word[..]].concat());
            };
            if flags.is_empty() {
                continue;
            }
            for flag in flags.split(|&byte| byte == b',') {
                if !FLAGS.iter().any(|known| known.as_bytes() == flag) {
                    return Err([b"ERR Unexpected flag in script shebang: ", flag].concat());
                }
                writes &= flag != b"no-writes";
                allows_oom |= flag == b"allow-oom";
            }
        }
        Ok(Body { digest, code: text[end..].to_vec(), writes: Some(writes), allows_oom })
    }
}

#[derive(Debug)]
struct CacheEntry {
    body: Arc<Body>,
    /// When an evaluated script was last used; `None` for a loaded one.
    used: Option<u64>,
    /// The cache version at which the script was added or renewed, and whether it has been used since.
    added_at: u64,
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only used in cluster mode"))]
    is_reused: bool,
}

/// The changes that bring a copy of the cache to a later version.
#[cfg(target_os = "linux")]
pub(crate) struct CacheChanges {
    pub(crate) version: u64,
    /// Whether the copy must be cleared first.
    pub(crate) is_flushed: bool,
    /// Each new script, and whether it came from `SCRIPT LOAD`.
    pub(crate) added: Vec<(Arc<Body>, bool)>,
}

/// The script cache, keyed by digest.
#[derive(Debug, Default)]
pub(crate) struct Bodies {
    by_digest: BTreeMap<String, CacheEntry>,
    /// Evaluated scripts, by their last use.
    evaluated: BTreeMap<u64, String>,
    /// The total size of the sources.
    bytes: usize,
    clock: u64,
    /// Counts additions, renewals and flushes.
    version: u64,
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only used in cluster mode"))]
    flushed_at: u64,
    /// The highest `added_at` among the scripts that were evicted since the last renewal.
    last_evicted: Option<u64>,
}

impl Bodies {
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the oldest changes after `version`, up to about `bytes_max` of script source.
    #[cfg(target_os = "linux")]
    pub(crate) fn changes_since(&mut self, version: u64, bytes_max: usize) -> CacheChanges {
        self.renew();
        let mut newer: Vec<&CacheEntry> = self.by_digest.values().filter(|cached| cached.added_at > version).collect();
        newer.order_by_key(|cached| cached.added_at);

        let mut changes =
            CacheChanges { version: self.version, is_flushed: self.flushed_at > version, added: Vec::new() };
        let mut bytes = 0;
        for cached in newer {
            changes.added.push((cached.body.clone(), cached.used.is_none()));
            bytes += cached.body.code.len();
            if bytes >= bytes_max {
                changes.version = cached.added_at;
                break;
            }
        }
        changes
    }

    /// Lists scripts as added again before a copy would evict them. A copy does not see them being used, so it evicts
    /// in the order of arrival.
    #[cfg(target_os = "linux")]
    fn renew(&mut self) {
        let Some(last_evicted) = self.last_evicted.take() else { return };
        for digest in self.evaluated.values() {
            let cached = self.by_digest.get_mut(digest).expect("an evaluated script is cached");
            // The margin keeps a new leader from evicting a busy script before its next use.
            let margin = if cached.is_reused { EVALUATED_MAX as u64 / 2 } else { 0 };
            if cached.added_at < last_evicted + margin {
                self.version += 1;
                cached.added_at = self.version;
                cached.is_reused = false;
            }
        }
    }

    pub(super) fn flush(&mut self) {
        *self = Bodies { version: self.version + 1, flushed_at: self.version + 1, ..Bodies::default() };
    }

    /// Returns the number of scripts and their total source size in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.by_digest.len(), self.bytes)
    }

    /// Returns whether `body` is cached, or can be added without the cache exceeding `bytes_max`.
    pub(crate) fn has_room_for(&self, body: &Body, bytes_max: u64) -> bool {
        (self.held_bytes() + body.code.len()) as u64 <= bytes_max || self.added_bytes(body) == 0
    }

    /// Returns the approximate memory of the cache.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes + self.by_digest.len() * ENTRY_BYTES
    }

    /// Returns how much the cache would grow with `body`.
    pub(super) fn added_bytes(&self, body: &Body) -> usize {
        if self.by_digest.contains_key(&body.digest) { 0 } else { body.code.len() + ENTRY_BYTES }
    }

    /// Finds a script by its digest, in upper or lower case.
    pub(crate) fn get(&mut self, digest: &[u8]) -> Option<Arc<Body>> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        let cached = self.by_digest.get_mut(&digest)?;
        if let Some(used) = &mut cached.used {
            self.clock += 1;
            self.evaluated.remove(used);
            self.evaluated.insert(self.clock, digest);
            *used = self.clock;
            cached.is_reused = true;
        }
        Some(cached.body.clone())
    }

    /// Adds a script to the cache. `stays` is set for a loaded script, which is not evicted.
    pub(crate) fn keep(&mut self, body: &Arc<Body>, stays: bool) {
        match self.by_digest.get(&body.digest) {
            Some(CacheEntry { used: Some(used), .. }) if stays => {
                self.evaluated.remove(used);
            }
            Some(_) => return,
            None => self.bytes += body.code.len(),
        }

        let mut used = None;
        if !stays {
            self.clock += 1;
            self.evaluated.insert(self.clock, body.digest.clone());
            used = Some(self.clock);
        }
        self.version += 1;
        self.by_digest.insert(
            body.digest.clone(),
            CacheEntry { body: body.clone(), used, added_at: self.version, is_reused: false },
        );
        if self.evaluated.len() > EVALUATED_MAX {
            self.evict();
        }
    }

    /// Evicts the least recently used evaluated script. Returns false if there is none.
    pub(super) fn evict(&mut self) -> bool {
        let Some((_, oldest)) = self.evaluated.pop_first() else { return false };
        if let Some(evicted) = self.by_digest.remove(&oldest) {
            self.bytes -= evicted.body.code.len();
            self.last_evicted = self.last_evicted.max(Some(evicted.added_at));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_has_room_only_for_its_own_scripts() {
        let body = |number: usize| Arc::new(Body::parse(format!("return {number:04}").as_bytes()).unwrap());
        let mut bodies = Bodies::default();
        for number in 0..=EVALUATED_MAX {
            bodies.keep(&body(number), false);
        }
        bodies.keep(&body(1), true);
        assert_eq!(bodies.size(), (EVALUATED_MAX, EVALUATED_MAX * 11));
        assert!(bodies.has_room_for(&body(1), 100) && !bodies.has_room_for(&body(0), 100));
        bodies.flush();
        assert!(bodies.has_room_for(&body(0), 100));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_copy_keeps_the_scripts_that_are_in_use() {
        let bodies: Vec<_> =
            (0..1500).map(|at| Arc::new(Body::parse(format!("return {at}").as_bytes()).unwrap())).collect();
        for busy in [1, 30, 450] {
            let [mut leader, mut copy] = [(); 2].map(|()| Bodies::default());
            let mut version = 0;
            for generated in bodies[busy..].chunks(40) {
                for body in bodies[..busy].iter().chain(generated) {
                    leader.get(body.digest.as_bytes());
                    leader.keep(body, false);
                }
                let changes = leader.changes_since(version, usize::MAX);
                version = changes.version;
                for (body, stays) in changes.added {
                    copy.get(body.digest.as_bytes());
                    copy.keep(&body, stays);
                }
                assert!(leader.by_digest.keys().eq(copy.by_digest.keys()));
            }
        }
    }

    #[test]
    fn the_shebang_sets_flags() {
        let refusal = |text: &str| String::from_utf8(Body::parse(text.as_bytes()).unwrap_err()).unwrap();
        assert_eq!(refusal("#!lua"), "ERR Invalid script shebang");
        assert_eq!(refusal("#!lu\nx"), "ERR Unexpected engine in script shebang: #!lu");
        assert_eq!(refusal("#!lua name=a\nx"), "ERR Unknown lua shebang option: name=a");
        assert_eq!(refusal("#!lua flags=no-writes,foo\nx"), "ERR Unexpected flag in script shebang: foo");
        let body = Body::parse(b"#!lua flags=no-writes,allow-stale\nreturn 1").unwrap();
        assert_eq!((body.writes, &body.code[..]), (Some(false), &b"\nreturn 1"[..]));
        assert_eq!(Body::parse(b"#!lua flags=\nx").unwrap().writes, Some(true));
        assert_eq!(refusal("#!lua flags=no-writes,\nx"), "ERR Unexpected flag in script shebang: ");
        assert_eq!(refusal("#!lua flags=\"x\ny"), "ERR Invalid engine in script shebang");
        for quoted in ["flags=\"no-writes\"", "\"flags=no-writes\"", "flags=no-writes\r"] {
            assert_eq!(Body::parse(format!("#!lua {quoted}\nx").as_bytes()).unwrap().writes, Some(false), "{quoted}");
        }
        assert_eq!(Body::parse(b"return 1").unwrap().digest, "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    }

    #[test]
    fn evaluated_scripts_make_room_and_loaded_ones_stay() {
        let mut bodies = Bodies::default();
        let body = |number: usize| Arc::new(Body::parse(format!("return {number}").as_bytes()).unwrap());
        let digest = |number: usize| body(number).digest.clone().into_bytes();
        bodies.keep(&body(0), true);
        for number in 1..=EVALUATED_MAX {
            bodies.keep(&body(number), false);
        }

        assert!(bodies.get(&digest(1)).is_some());
        bodies.keep(&body(EVALUATED_MAX + 1), false);
        let known = [0, 1, 2, 3].map(|number| bodies.get(&digest(number)).is_some());
        assert_eq!(known, [true, true, false, true]);

        // Loading an evaluated script protects it from eviction.
        bodies.keep(&body(3), true);
        for number in 1000..2000 {
            bodies.keep(&body(number), false);
        }
        assert!(bodies.get(&digest(3)).is_some());
        assert_eq!(bodies.by_digest.len(), EVALUATED_MAX + 2);
    }
}
