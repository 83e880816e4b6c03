//! Changes a few connections at random, and compares every report about them with a model after each change.
//!
//! **Tripped by** `server_reset_keeps_name`.

use super::probe::{AuditProbe, flatten};
use super::{Audit, AuditResult, attribute, expect_equal, expect_field};
use crate::profile::node::supervisor::PORT;
use aidb_sim::base::chooser::Salted;
use std::collections::BTreeSet;

const PEERS: usize = 3;
const STEPS: usize = 24;
const CHANNELS: [&str; 2] = ["audit.a", "audit.b"];
/// The command prefix and the names for channels, patterns and shard channels.
const SUBSCRIPTIONS: [(&str, [&str; 2]); 3] = [("", CHANNELS), ("p", ["audit.*", "audit.a*"]), ("s", CHANNELS)];
/// The `CLIENT LIST` attributes that are also filters.
const FILTERS: [&str; 8] = ["id", "addr", "name", "lib-name", "lib-ver", "user", "db", "flags"];

/// The connection state that `RESET` clears.
#[derive(Default)]
struct ResettableState {
    name: &'static str,
    user: Option<&'static str>,
    db: u64,
    is_resp3: bool,
    subscriptions: [BTreeSet<&'static str>; 3],
    queued: Option<usize>,
    watched: BTreeSet<(u64, &'static str)>,
    /// The `CLIENT TRACKING` mode, if tracking is on.
    tracking: Option<&'static str>,
    no_evict: bool,
    no_touch: bool,
}

struct AuditedPeer {
    probe: AuditProbe,
    id: String,
    address: String,
    /// The client library's name and version.
    library: [&'static str; 2],
    is_blocked: bool,
    state: ResettableState,
}

pub(super) fn check(audit: &mut Audit<'_>) -> AuditResult {
    audit.operator.run("acl setuser auditor reset on >secret ~* &* +@all")?;
    let mut peers = Vec::new();
    for _ in 0..STEPS {
        while peers.len() < PEERS {
            peers.push(AuditedPeer::connect(audit.random.pick(&audit.client.shared.members()))?);
        }

        let at = audit.random.below(PEERS as u64) as usize;
        if audit.random.one_in(16) {
            peers.remove(at).leave(&mut audit.random)?;
        } else if peers[at].is_blocked {
            peers[at].unblock(audit)?;
        } else {
            peers[at].change(&mut audit.random)?;
        }

        audit.eventually(|audit| compare(&mut audit.operator, &peers))?;
        if audit.random.one_in(2) { publish(audit, &mut peers)? } else { filter(audit, &mut peers)? }
    }
    Ok(())
}

impl AuditedPeer {
    fn connect(node: u8) -> AuditResult<AuditedPeer> {
        let mut probe = AuditProbe::open((node, PORT))?;
        let id = probe.text("client id")?;
        let address = attribute(&probe.text("client info")?, "addr").to_owned();
        Ok(AuditedPeer { probe, id, address, library: [""; 2], is_blocked: false, state: ResettableState::default() })
    }

    fn is_subscribed(&self) -> bool {
        self.state.subscriptions.iter().any(|names| !names.is_empty())
    }

    fn leave(mut self, random: &mut Salted) -> AuditResult {
        if self.is_blocked || random.one_in(2) {
            return Ok(());
        }
        self.probe.expect("quit", "OK")?;
        self.probe.expect_closed("QUIT")
    }

    fn unblock(&mut self, audit: &mut Audit<'_>) -> AuditResult {
        let (option, reply) = audit.random.pick(&[("", "nil"), (" timeout", "nil"), (" error", "-UNBLOCKED")]);
        audit.operator.expect(&format!("client unblock {}{option}", self.id), "1")?;
        self.is_blocked = false;
        self.probe.expect_next("an unblocked BLPOP", reply)
    }

    /// Sends a random request that is valid in the connection's state.
    fn change(&mut self, random: &mut Salted) -> AuditResult {
        if random.one_in(8) {
            self.state = ResettableState::default();
            self.probe.expect("reset", "RESET")
        } else if let Some(queued) = self.state.queued.take() {
            self.continue_transaction(queued, random)
        } else if self.is_subscribed() && !self.state.is_resp3 {
            self.probe.expect("ping x", "pong x")?;
            self.probe.expect("echo x", "-ERR")?;
            self.change_subscription(random)
        } else if random.one_in(6) {
            self.change_subscription(random)
        } else {
            self.change_attribute(random)?;
            self.change_attribute(random)?;
            self.change_mode(random)
        }
    }

    fn continue_transaction(&mut self, queued: usize, random: &mut Salted) -> AuditResult {
        if random.one_in(2) {
            self.state.queued = Some(queued + 1);
            return self.probe.expect("echo x", "QUEUED");
        }
        self.state.watched.clear();
        if random.one_in(2) {
            self.probe.expect("discard", "OK")
        } else {
            self.probe.expect("exec", &vec!["x"; queued].join(" "))
        }
    }

    fn change_subscription(&mut self, random: &mut Salted) -> AuditResult {
        let kind = random.below(3) as usize;
        let (prefix, names) = SUBSCRIPTIONS[kind];
        let name = random.pick(&names);
        let own = &mut self.state.subscriptions[kind];
        let subscribes = random.one_in(if own.contains(name) { 4 } else { 1 });
        if subscribes {
            own.insert(name)
        } else {
            own.remove(name)
        };

        let verb = format!("{prefix}{}subscribe", if subscribes { "" } else { "un" });
        let request = if own.is_empty() && random.one_in(2) { verb.clone() } else { format!("{verb} {name}") };
        let [channels, patterns, shard_channels] = self.state.subscriptions.each_ref().map(BTreeSet::len);
        let count = if prefix == "s" { shard_channels } else { channels + patterns };
        self.probe.expect(&request, &format!("{verb} {name} {count}"))
    }

    fn change_attribute(&mut self, random: &mut Salted) -> AuditResult {
        let word = random.pick(&["audit1", "audit2"]);
        let (switch, is_on) = random.pick(&[("on", true), ("off", false)]);
        let state = &mut self.state;
        let request = match random.below(9) {
            0 => {
                self.probe.expect("client getname", if state.name.is_empty() { "nil" } else { state.name })?;
                state.name = word;
                format!("client setname {word}")
            }
            1 => {
                self.library[usize::from(is_on)] = word;
                format!("client setinfo lib-{} {word}", if is_on { "ver" } else { "name" })
            }
            2 => {
                self.probe.expect("acl whoami", state.user.unwrap_or("default"))?;
                state.user = Some("auditor");
                "auth auditor secret".to_owned()
            }
            3 => {
                state.db = random.below(3);
                format!("select {}", state.db)
            }
            4 => {
                state.no_evict = is_on;
                format!("client no-evict {switch}")
            }
            5 => {
                state.no_touch = is_on;
                format!("client no-touch {switch}")
            }
            6 => {
                state.watched.insert((state.db, word));
                format!("watch {word}")
            }
            7 => {
                state.watched.clear();
                "unwatch".to_owned()
            }
            _ => return self.toggle_tracking(random),
        };
        self.probe.expect(&request, "OK")
    }

    fn toggle_tracking(&mut self, random: &mut Salted) -> AuditResult {
        if self.state.tracking.take().is_some() {
            self.probe.expect("client tracking off", "OK")?;
            return self.probe.expect("client getredir", "-1");
        }

        let mode = random.pick(&["bcast", "optin", "optout", "noloop"]);
        let (option, prefix) = if mode == "bcast" { (" prefix ", "untouched") } else { ("", "") };
        self.state.tracking = Some(mode);
        self.probe.expect(&format!("client tracking on {mode}{option}{prefix}"), "OK")?;
        self.probe.expect("client trackinginfo", &format!("flags on {mode} redirect 0 prefixes {prefix}"))
    }

    /// Changes how the server answers later requests, or sends a request that must leave no trace.
    fn change_mode(&mut self, random: &mut Salted) -> AuditResult {
        const INVALID: [(&str, &str); 6] = [
            ("client setname a\tb", "-ERR"),
            ("select 16", "-ERR"),
            ("hello 4", "-NOPROTO"),
            ("hello 3 auth auditor wrong setname other", "-WRONGPASS"),
            ("client tracking on prefix a", "-ERR"),
            ("client tracking on bcast prefix a prefix ab", "-ERR"),
        ];
        match random.below(6) {
            0 => {
                self.state.queued = Some(0);
                self.probe.expect("multi", "OK")
            }
            1 => {
                self.is_blocked = true;
                self.probe.send(&format!("blpop audit.empty{} 0", self.id));
                Ok(())
            }
            2 => {
                self.state.is_resp3 ^= true;
                self.state.user = Some("auditor");
                self.state.name = "greeter";
                let version = 2 + u8::from(self.state.is_resp3);
                self.probe.run(&format!("hello {version} auth auditor secret setname greeter")).map(drop)
            }
            3 => {
                let (mode, next, reply) =
                    random.pick(&[("skip", "echo heard", "heard"), ("off", "client reply on", "OK")]);
                self.probe.send(&format!("client reply {mode}"));
                self.probe.send("echo unheard");
                self.probe.expect(next, reply)
            }
            _ => {
                let (request, error) = random.pick(&INVALID);
                self.probe.expect(request, error)
            }
        }
    }

    /// Returns the `CLIENT LIST` attributes that the model knows.
    fn attributes(&self) -> String {
        let AuditedPeer { id, address, library: [library, version], state, .. } = self;
        let flags = [
            (self.is_subscribed(), 'P'),
            (state.queued.is_some(), 'x'),
            (self.is_blocked, 'b'),
            (state.tracking.is_some(), 't'),
            (state.tracking == Some("bcast"), 'B'),
            (state.no_evict, 'e'),
            (state.no_touch, 'T'),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        let [channels, patterns, shard_channels] = state.subscriptions.each_ref().map(BTreeSet::len);
        format!(
            "id={id} addr={address} lib-name={library} lib-ver={version} sub={channels} psub={patterns} \
             ssub={shard_channels} flags={} name={} user={} db={} resp={} multi={} watch={}",
            if flags.is_empty() { "N" } else { &flags },
            state.name,
            state.user.unwrap_or("default"),
            state.db,
            2 + u8::from(state.is_resp3),
            state.queued.map_or(-1, |queued| queued as i64),
            state.watched.len(),
        )
    }
}

fn subscribed_names(peers: &[AuditedPeer], kind: usize) -> BTreeSet<&str> {
    peers.iter().flat_map(|peer| &peer.state.subscriptions[kind]).copied().collect()
}

fn compare(operator: &mut AuditProbe, peers: &[AuditedPeer]) -> AuditResult {
    let list = operator.text("client list")?;
    expect_equal("the length of CLIENT LIST", list.lines().count(), peers.len() + 1)?;
    for peer in peers {
        let line = list.lines().find(|line| attribute(line, "id") == peer.id).unwrap_or_default();
        for (name, value) in peer.attributes().split(' ').filter_map(|pair| pair.split_once('=')) {
            expect_equal(&format!("{name} in CLIENT LIST"), attribute(line, name), value)?;
        }
    }

    let info = operator.text("info clients stats")?;
    let count = |is_counted: fn(&AuditedPeer) -> bool| peers.iter().filter(|peer| is_counted(peer)).count();
    let gauges = [
        ("connected_clients", peers.len() + 1),
        ("blocked_clients", count(|peer| peer.is_blocked)),
        ("total_blocking_keys", count(|peer| peer.is_blocked)),
        ("tracking_clients", count(|peer| peer.state.tracking.is_some())),
        ("tracking_total_prefixes", count(|peer| peer.state.tracking == Some("bcast")).min(1)),
        ("pubsub_clients", count(AuditedPeer::is_subscribed)),
        ("watching_clients", count(|peer| !peer.state.watched.is_empty())),
        ("total_watched_keys", peers.iter().map(|peer| peer.state.watched.len()).sum()),
        ("pubsub_channels", subscribed_names(peers, 0).len()),
        ("pubsub_patterns", subscribed_names(peers, 1).len()),
        ("pubsubshard_channels", subscribed_names(peers, 2).len()),
        ("aidb_key_waiting_clients", 0),
    ];
    for (name, expected) in gauges {
        expect_field(&info, name, expected)?;
    }
    Ok(())
}

/// Checks that a message reaches exactly its subscribers, and that `PUBLISH` and `PUBSUB` count them.
fn publish(audit: &mut Audit<'_>, peers: &mut [AuditedPeer]) -> AuditResult {
    let (kind, prefix, shard) = audit.random.pick(&[(0, "", ""), (2, "s", "shard")]);
    let channel = audit.random.pick(&CHANNELS);
    let operator = &mut audit.operator;
    let subscribers = peers.iter().filter(|peer| peer.state.subscriptions[kind].contains(channel)).count();
    operator.expect(&format!("pubsub {shard}numsub {channel}"), &format!("{channel} {subscribers}"))?;
    operator.expect(&format!("pubsub {shard}channels {channel}*"), if subscribers > 0 { channel } else { "" })?;
    operator.expect("pubsub numpat", &subscribed_names(peers, 1).len().to_string())?;

    let reported = operator.text(&format!("{prefix}publish {channel} text"))?;
    let mut delivered = 0;
    for peer in peers {
        let subscriptions = &peer.state.subscriptions;
        let patterns =
            subscriptions[1].iter().filter(|pattern| kind == 0 && channel.starts_with(pattern.trim_end_matches('*')));
        let mut expected: BTreeSet<String> =
            patterns.map(|pattern| format!("pmessage {pattern} {channel} text")).collect();
        expected.extend(subscriptions[kind].contains(channel).then(|| format!("{prefix}message {channel} text")));
        let received = expected.iter().map(|_| Ok(flatten(&peer.probe.read("a subscription")?)));
        expect_equal("a subscriber's messages", &received.collect::<AuditResult<_>>()?, &expected)?;
        delivered += expected.len();
    }
    expect_equal("the number of receivers", reported, delivered.to_string())
}

/// Checks that a random filter selects exactly the matching connections, for listing and sometimes for killing.
fn filter(audit: &mut Audit<'_>, peers: &mut Vec<AuditedPeer>) -> AuditResult {
    let name = audit.random.pick(&FILTERS);
    let wanted = attribute(&peers[0].attributes(), name).to_owned();
    let negation = audit.random.pick(&["", "not-"]);
    let client_type = audit.random.pick(&["", "", " type normal", " type pubsub"]);
    let options = format!("{negation}{name} {wanted}{client_type}");
    let matches = |peer: &AuditedPeer| {
        let attributes = peer.attributes();
        let own = attribute(&attributes, name);
        let has_value = if name == "flags" { wanted.chars().all(|flag| own.contains(flag)) } else { own == wanted };
        let has_type = client_type.is_empty() || client_type.ends_with("pubsub") == peer.is_subscribed();
        has_type && has_value == negation.is_empty()
    };

    let list = audit.operator.text(&format!("client list {options} skipme yes"))?;
    let listed: BTreeSet<&str> = list.lines().map(|line| attribute(line, "id")).collect();
    let expected = peers.iter().filter(|peer| matches(peer)).map(|peer| peer.id.as_str()).collect();
    expect_equal(&format!("CLIENT LIST {options}"), &listed, &expected)?;

    if audit.random.one_in(8) {
        audit.operator.expect(&format!("client kill {options}"), &listed.len().to_string())?;
        for mut peer in peers.extract_if(.., |peer| matches(peer)) {
            peer.probe.expect_closed("CLIENT KILL")?;
        }
    }
    Ok(())
}
