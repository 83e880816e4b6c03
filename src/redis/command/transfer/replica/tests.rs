//! Tests routing a replication stream to several slot groups.

use super::*;
use crate::command::db::{ClusterTerm, Common, Executed, Request, stored_offset};
use crate::command::model::slot::{part_of, slot, slots_of};
use crate::command::testing::{called, execute, split};
use crate::command::{Context, MemoryStore, Plan, find_command};
use crate::persistence::append_only::format::put_command;
use crate::resp::{Encoder, Protocol};
use aidb_env::Env;
use std::sync::{Arc, OnceLock};

const GROUPS: usize = 2;
const ID: ReplicationId = ReplicationId([1; 20]);

/// Returns groups that follow a master, each at offset 0 of the stream [`ID`]. Key `b` belongs to the first, and `a` to
/// the second.
fn groups() -> Vec<Databases> {
    assert_eq!([b"b", b"a"].map(|key| part_of(slot(key), GROUPS)), [0, 1]);
    let common = Arc::<Common>::default();
    let master = Some(("master".to_owned(), 1));
    let open = |group| {
        let store = Arc::new(MemoryStore::new().in_place());
        let databases = Databases::open_part(store, 1, common.clone(), slots_of(group, GROUPS)).unwrap();
        assert!(databases.obey(0, 1, master.as_ref()).unwrap().is_some());
        let history = History { master: master.clone(), ..History::new(ID) };
        databases.write_records(&databases.stream().turn(), Some(&history), Some(StreamPosition::default())).unwrap();
        databases
    };
    (0..GROUPS).map(open).collect()
}

fn targets<'d>(groups: &'d [Databases], chosen: &[usize]) -> Vec<Target<'d>> {
    let target = |group: &usize| Target { group: *group, databases: &groups[*group], term: groups[*group].term() };
    chosen.iter().map(target).collect()
}

/// Applies a stream starting at the targets' position, and returns the non-data commands in it.
fn apply(targets: &[Target<'_>], requests: &str) -> Result<Vec<String>, String> {
    apply_with_groups(GROUPS, targets, requests)
}

fn apply_with_groups(groups: usize, targets: &[Target<'_>], requests: &str) -> Result<Vec<String>, String> {
    let mut stream = Vec::new();
    for request in requests.split(';') {
        put_command(&mut stream, &request.split(' ').collect::<Vec<_>>());
    }

    let mut applier = StreamApplier::new(&Env::current(), groups, targets, find_command).unwrap();
    stream.drain(..applier.offset() as usize);
    let mut others = Vec::new();
    let mut other = |args: &[&[u8]]| {
        others.push(String::from_utf8(args.join(&b' ')).unwrap());
        Ok(())
    };
    while applier.take(&mut stream, &mut other)? {
        if applier.may_commit()
            && let Some(failed) = applier.commit(&mut |_, _| ()).unwrap().diverged.first()
        {
            return Err(format!("{}, of data: {}", failed.command, failed.is_of_data()));
        }
    }
    Ok(others)
}

fn query(databases: &Databases, request: &str) -> String {
    let reply = databases.reply_to(Context::default(), 0, Protocol::Resp2, &split(request));
    String::from_utf8_lossy(&reply).trim_end().rsplit('\n').next().unwrap().to_owned()
}

fn values(groups: &[Databases]) -> [String; 2] {
    [query(&groups[0], "GET b"), query(&groups[1], "GET a")]
}

/// Blocks a client, and returns the cell that will receive its reply.
fn block(databases: &Databases, request: &str) -> Arc<OnceLock<String>> {
    let args = split(request);
    let spec = called(&args).unwrap();
    let mut plan = Plan::new();
    let mut batch = databases.begin(plan.only(&[&args]), Context::default());
    let Executed::Empty(empty) = execute(&mut batch, 0, &args, &mut Encoder::default()) else { panic!("{request}") };

    let reply = Arc::new(OnceLock::new());
    let cell = reply.clone();
    let deliver =
        Box::new(move |bytes: Result<Vec<u8>, String>| cell.set(String::from_utf8(bytes.unwrap()).unwrap()).unwrap());
    batch.wait(Request { db: 0, run: spec.run, spec, args: &args, protocol: Protocol::Resp2, deliver }, empty);
    batch.commit().unwrap();
    reply
}

#[test]
fn blocked_readers_see_whole_transactions() {
    // The longest transaction exceeds the number of commands in a batch.
    let sized = [2, 200, 5000].map(|entries| (format!("MULTI;{}EXEC", "ADD;".repeat(entries)), Some(entries)));
    let shaped = [
        ("ADD;ADD", Some(1)),
        ("ADD;MULTI;ADD;ADD;EXEC", Some(1)),
        ("MULTI;ADD;ADD;EXEC;MULTI;ADD;ADD;EXEC", Some(2)),
        ("MULTI;ADD;ADD;SET {b}other 1;PUBLISH news 1;EXEC;ADD", Some(2)),
        ("MULTI;ADD;XDEL b 1-0;EXEC", None),
        ("MULTI;ADD;FLUSHALL;EXEC", None),
        ("MULTI;FLUSHALL;ADD;DEL b;EXEC;MULTI;ADD;ADD;ADD;EXEC", Some(3)),
    ];

    for (stream, entries) in sized.iter().map(|(stream, entries)| (stream.as_str(), *entries)).chain(shaped) {
        for group_count in [1, GROUPS] {
            let groups = groups();
            let reply = block(&groups[0], "XREAD BLOCK 0 STREAMS b 0");
            let requests = stream.replace("ADD", "XADD b 1-* field value");
            apply_with_groups(group_count, &targets(&groups, &[0]), &requests).unwrap();
            assert_eq!(reply.get().map(|reply| reply.matches("field").count()), entries, "{stream:.80}");
        }
    }
}

#[test]
fn each_group_gets_its_keys() {
    let groups = groups();
    let stream = "MSET a 1 b 2 {a}x 3;FLUSHALL;MSETNX a 5 b 6 {b}x 7;DEL {a}x {b}x;SELECT 3;FLUSHDB;SELECT 0;INCR a";
    assert_eq!(apply(&targets(&groups, &[0, 1]), stream), Ok(Vec::new()));
    assert_eq!((values(&groups), groups[0].size(0).0, groups[1].size(0).0), (["6", "6"].map(String::from), 1, 1));
}

#[test]
fn each_group_gets_its_expiring_keys() {
    let groups = groups();
    assert_eq!(apply(&targets(&groups, &[0, 1]), "MSETEX 3 a 1 b 2 {b}x 3 NX PXAT 77"), Ok(Vec::new()));
    assert_eq!((values(&groups), groups[0].size(0), groups[1].size(0)), (["2", "1"].map(String::from), (2, 2), (1, 1)));
}

#[test]
fn position_stays_before_a_command_that_fails() {
    for (stream, failure) in
        [("INCR b;SET b 5 LATER;INCR b", "set, of data: false"), ("INCR b;LPUSH b 1", "lpush, of data: true")]
    {
        let groups = groups();
        assert_eq!(apply(&targets(&groups, &[0]), stream).unwrap_err(), failure);
        assert_eq!((groups[0].stream_state().unwrap().unwrap().0.offset, groups[0].size(0).0), (0, 0));
    }
}

#[test]
fn group_that_is_ahead_skips_its_commands() {
    let groups = groups();
    let first = "MULTI;INCR a;INCR b;EXEC;PUBLISH news 1;SELECT 5";
    let all = format!("{first};PUBLISH news 2;SELECT 0;INCR a;INCR b");
    assert_eq!(apply(&targets(&groups, &[0]), first).unwrap(), ["PUBLISH news 1"]);
    assert_eq!(groups[0].stream_state().unwrap().unwrap().0.database, 5);
    assert_eq!(apply(&targets(&groups, &[0, 1]), &all).unwrap(), ["PUBLISH news 2"]);
    assert_eq!(values(&groups), ["2", "2"]);
}

#[test]
fn unroutable_commands_are_reported_by_name() {
    for (stream, reason) in [
        ("RENAME a b", "'rename' has keys in several slots"),
        ("SELECT 1;SET a 1", "'set' uses a database other than 0"),
        ("MOVE a 1", "'move' uses a database other than 0"),
    ] {
        let error = apply(&targets(&groups(), &[0, 1]), stream).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn group_that_is_ahead_asks_for_itself_when_the_id_changes() {
    let groups = groups();
    apply(&targets(&groups, &[0, 1]), "INCR a").unwrap();
    apply(&targets(&groups, &[0]), "INCR a;INCR b").unwrap();
    let group_ids = |targets: &[Target<'_>]| targets.iter().map(|target| target.group).collect::<Vec<_>>();
    for (id, kept) in [(ID, &[0, 1][..]), (ReplicationId([2; 20]), &[1])] {
        let mut targets = targets(&groups, &[0, 1]);
        let state = common_state(&mut targets).unwrap().unwrap();
        go_on(&mut targets, state, Some(id)).unwrap();
        assert_eq!(group_ids(&targets), kept);
    }
    let mut targets = targets(&groups, &[0, 1]);
    assert_eq!((common_state(&mut targets).unwrap().unwrap().1.id, group_ids(&targets)), (ID, vec![0]));
}

#[test]
fn the_latest_directive_wins() {
    let groups = groups();
    let before = targets(&groups, &[0]);
    let group = &groups[0];
    group.reopen(|| ()).and_then(|()| group.resume_following()).unwrap();
    assert!(query(group, "SET b 1").starts_with("-READONLY"));
    assert!(group.obey(group.term(), 2, None).unwrap().is_some());
    // The next leader has not seen the second directive yet.
    group.reopen(|| ()).and_then(|()| group.resume_following()).unwrap();
    assert!(group.obey(group.term(), 1, Some(&("master".to_owned(), 1))).unwrap().is_none());
    assert_eq!(query(group, "SET b 1"), "+OK");
    assert!(group.next_term(before[0].term).is_none() && group.stream_state().unwrap().is_none());
}

#[test]
fn a_later_leader_knows_the_source_and_the_consent() {
    let group = &groups()[0];
    let master = Some(("master".to_owned(), 1));
    let at_next_leader = || {
        group.reopen(|| ()).and_then(|()| group.resume_following()).unwrap();
        let followed = group.followed().unwrap();
        (followed.cluster, followed.has_consent)
    };
    assert_eq!(at_next_leader(), (None, true));

    let ended_term = group.term();
    group.note_followed(group.term(), Some(7)).unwrap();
    assert_eq!(at_next_leader(), (Some(7), false));
    group.note_followed(ended_term, Some(8)).unwrap();
    group.obey(group.term(), 1, master.as_ref()).unwrap();
    assert_eq!(at_next_leader(), (Some(7), false), "a new leader applies the old directive again");

    group.obey_order(group.term(), 2, master.as_ref(), &|| true).unwrap();
    assert_eq!(at_next_leader(), (Some(7), false), "the link was up");
    group.obey_order(group.term(), 3, master.as_ref(), &|| false).unwrap();
    assert_eq!(at_next_leader(), (Some(7), true));
}

#[test]
fn load_writes_nothing_for_a_later_leader() {
    let groups = groups();
    let mut loading = groups[0].begin_loading(Context::default()).unwrap();
    apply(&targets(&groups, &[0]), "SET b 1").unwrap();
    loading.add_library(b"name", b"text");
    groups[0].reopen(|| ()).unwrap();
    assert!(!loading.finish_if(&|| true).unwrap());
    assert_eq!(query(&groups[0], "GET b"), "1");
}

#[test]
fn a_stream_continues_only_if_it_has_every_write() {
    const NEXT_ID: ReplicationId = ReplicationId([2; 20]);
    for (cluster, term, last_write_term, continues) in
        [(7, 3, 3, true), (7, 4, 2, true), (7, 4, 3, false), (8, 3, 2, false)]
    {
        let store = Arc::new(MemoryStore::new().in_place());
        let elect = |current: ClusterTerm| {
            let databases = Databases::open_part(store.clone(), 1, Arc::default(), slots_of(0, 1)).unwrap();
            databases.stream_in_cluster(crate::command::db::propagation::cluster_stream::ClusterStream {
                current_term: Box::new(move || current),
                last_write_term: Box::new(move || last_write_term),
                new_id: || NEXT_ID,
            });
            databases.reopen(|| ()).unwrap();
            databases
        };

        let first = elect(ClusterTerm { cluster: 7, term: 2 });
        assert!(!first.logs_commands(), "there is no stream before the first replica");
        first.lead(ID).unwrap();
        assert_eq!(query(&first, "SET b 1"), "+OK");
        let offset = first.stream().written();
        assert!(!first.has_stream().unwrap(), "an older release must find no position");

        let next = elect(ClusterTerm { cluster, term });
        assert_eq!(query(&next, "SET b 2"), "+OK");
        assert_eq!(stored_offset(&*store, ID).unwrap(), offset);
        next.lead(NEXT_ID).unwrap();
        assert_eq!(next.stream().resume(ID, offset).is_some(), continues);
        assert!(next.stream().resume(ID, offset - 1).is_none());

        next.obey(next.term(), 1, Some(&("master".to_owned(), 1))).unwrap();
        assert_eq!((next.logs_commands(), stored_offset(&*store, NEXT_ID).unwrap()), (false, 0));
    }
}
