//! Tests of [`PasswordHistory`], in which each password is one letter.

use super::*;

/// A server that keeps its record across starts.
#[derive(Default)]
struct Server {
    history: Option<PasswordHistory>,
    is_external: bool,
    overridden: Vec<Hash>,
}

/// Returns a `default` user with these passwords, or one that needs none.
fn users(passwords: &str) -> UserSet {
    let user =
        User { passwords: passwords.bytes().map(|letter| hash(&[letter])).collect(), ..User::default_with(passwords) };
    UserSet::from([(DEFAULT.to_vec(), Arc::new(user))])
}

fn accepted(users: &UserSet) -> String {
    "abcxy".chars().filter(|letter| users[DEFAULT].accepts(&[*letter as u8])).collect()
}

impl Server {
    fn start_after(&mut self, previous: Previous, requirepass: &str, rules: &str) -> Result<String, Conflict> {
        let configured = Configured { requirepass, is_external: self.is_external, overridden: &self.overridden };
        let mut users = users(rules);
        let history = PasswordHistory::start(previous, &configured, &mut users);
        history.conflict(&users[DEFAULT], false).map_or(Ok(()), Err)?;
        self.history = Some(history);
        Ok(accepted(&users))
    }

    /// Starts with `requirepass` and the passwords in `rules`. Returns the accepted passwords.
    fn start(&mut self, requirepass: &str, rules: &str) -> Result<String, Conflict> {
        let stored = self.history.as_ref().map(|history| PasswordRecord::decode(&history.record().encode()).unwrap());
        self.start_after(stored.map_or(Previous::Unrecorded, Previous::Recorded), requirepass, rules)
    }

    fn history(&mut self) -> &mut PasswordHistory {
        self.history.as_mut().unwrap()
    }

    fn save(&mut self, requirepass: &str, rules: &str) {
        self.history().note(requirepass, &users(rules)[DEFAULT], true);
    }

    /// Returns the passwords that a cluster with the `shared` ones accepts after this node's start.
    fn share(&mut self, shared: &str) -> String {
        let mut users = users(shared);
        assert!(!self.history().apply_to_shared(&mut users) || self.history().has_changed());
        accepted(&users)
    }
}

/// Starts once for each `requirepass:rules`, and returns the outcome of the last start.
fn after(is_external: bool, starts: &str) -> Result<String, Conflict> {
    let mut server = Server { is_external, ..Server::default() };
    let starts = starts.split(' ').map(|start| start.split_once(':').unwrap());
    let mut outcome = Ok(String::new());
    for (requirepass, rules) in starts {
        outcome = server.start(requirepass, rules);
    }
    outcome
}

#[test]
fn the_source_that_has_changed_wins() {
    for (starts, expected) in [
        ("a:a b:a", "b"),
        ("a:a b:a b:a", "b"),
        ("a:ax b:ax c:ax c:ax", "cx"),
        ("a:a b:a a:a", "a"),
        ("a:a a:x b:x b:x", "b"),
        (": a: a:", "a"),
        (": a: b:", "b"),
        ("a:a a:x", "x"),
        ("a:a b:a b:x", "x"),
        ("a:a :a :a", "a"),
        ("a:a :a b:a", "b"),
        (": a: :", "abcxy"),
    ] {
        for is_external in [false, true] {
            assert_eq!(after(is_external, starts).as_deref(), Ok(expected), "{starts}, {is_external}");
        }
    }
}

#[test]
fn a_first_start_cannot_choose_between_two_passwords() {
    for is_external in [false, true] {
        assert_eq!(after(is_external, "a:x"), Err(Conflict::Unknown));
        assert_eq!(after(is_external, "a:"), Err(Conflict::Unknown));
    }
}

#[test]
fn if_both_sources_change_only_an_external_password_wins() {
    assert_eq!(after(false, "a:a b:x").as_deref(), Ok("x"));
    assert_eq!(after(true, "a:a b:x").as_deref(), Ok("b"));
}

#[test]
fn a_retired_password_returns_only_on_purpose() {
    assert_eq!(after(false, "a:a b:a :a"), Err(Conflict::Retired));
    assert_eq!(after(false, "a:a b:b b:a"), Err(Conflict::Retired));
    assert_eq!(after(true, "a:a b:b b:a").as_deref(), Ok("b"));
    assert_eq!(after(false, "a:a b:b :a").as_deref(), Ok("a"));

    let mut server = Server::default();
    server.start("a", "a").and_then(|_| server.start("b", "a")).unwrap();
    server.save("b", "a");
    assert_eq!(server.start("b", "a").as_deref(), Ok("a"));
}

#[test]
fn passwords_set_at_runtime_keep_their_order() {
    for (saves, (requirepass, rules), expected) in [
        (&[("a", "x")][..], ("b", "x"), "b"),
        (&[("b", "b")], ("a", "b"), "b"),
        (&[("b", "b")], ("b", "a"), "b"),
        (&[("b", "b"), ("b", "x")], ("b", "x"), "x"),
        (&[("a", "x"), ("b", "b")], ("b", "x"), "b"),
        (&[("a", "ab")], ("b", "ab"), "b"),
    ] {
        let mut server = Server::default();
        server.start("a", "a").unwrap();
        for (requirepass, rules) in saves {
            server.save(requirepass, rules);
        }
        assert_eq!(server.start(requirepass, rules).as_deref(), Ok(expected), "{saves:?}");
    }
}

#[test]
fn a_change_in_an_overridden_setting_is_a_conflict() {
    let mut server = Server::default();
    for (overridden, requirepass, expected) in
        [("x", "a", Ok("a")), ("x", "a", Ok("a")), ("y", "a", Err(Conflict::Overridden(0))), ("y", "b", Ok("b"))]
    {
        server.overridden = vec![hash(overridden.as_bytes())];
        assert_eq!(server.start(requirepass, requirepass), expected.map(str::to_owned));
    }
}

#[test]
fn an_unreadable_record_is_a_conflict_if_the_sources_disagree() {
    let start = |requirepass, rules| Server::default().start_after(Previous::Unreadable, requirepass, rules);
    assert_eq!([start("b", "a"), start("b", "")], [Err(Conflict::Unknown), Err(Conflict::Unknown)]);
    assert!(start("a", "a").is_ok() && start("", "a").is_ok());
}

#[test]
fn a_node_shares_only_what_was_changed_in_its_settings() {
    for (noted, (requirepass, rules), shared, expected) in [
        (&[][..], ("a", "a"), "x", "x"),
        (&[], ("b", "b"), "a", "b"),
        (&[], ("b", "b"), "x", "b"),
        (&[], ("", ""), "a", "a"),
        (&[], ("a", "y"), "ax", "xy"),
        (&[], ("a", "y"), "x", "y"),
        (&["b", "c"], ("b", "b"), "c", "c"),
        (&["y", "c"], ("a", "y"), "c", "c"),
    ] {
        let mut node = Server::default();
        node.start("a", "a").unwrap();
        for shared in noted {
            node.history().note("a", &users(shared)[DEFAULT], false);
        }
        node.start(requirepass, rules).unwrap();
        assert_eq!(node.share(shared), expected, "{noted:?}, {requirepass}:{rules}, {shared}");
    }
}

#[test]
fn a_temporary_password_is_never_shared() {
    for later in ["a", "b"] {
        let mut node = Server::default();
        node.start("a", "a").and_then(|_| node.start("b", "b")).unwrap();
        node.history().keep_previous();
        assert_eq!(node.share("x"), "x");
        node.start(later, later).unwrap();
        assert_eq!(node.share("y"), "y");
    }
}

#[test]
fn records_are_compatible_with_release_0_4() {
    let digest_bytes = |password: &str| hash(&hash(password.as_bytes()));
    let released = PasswordRecord::decode(&[digest_bytes("b"), digest_bytes("a")].concat()).unwrap();
    let mut server = Server::default();
    assert_eq!(server.start_after(Previous::Recorded(released), "b", "ax").as_deref(), Ok("bx"));

    let bytes = server.history().record().encode();
    let (entries, trailer) = bytes.as_chunks::<32>();
    assert_eq!(entries[..2], [digest_bytes("b"), digest_bytes("a")]);
    assert!(!entries.contains(&digest_bytes("x")), "that release would retire it");
    assert_eq!((entries.len(), &trailer[..12]), (5, &[3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0][..]));
    for at in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[at] ^= 1;
        assert!(PasswordRecord::decode(&corrupt).is_none(), "{at}");
    }
    assert!(PasswordRecord::decode(b"").is_none());
}
