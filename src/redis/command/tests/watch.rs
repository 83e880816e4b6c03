//! Tests watches together with clients that are blocked on the same keys.

use super::{Client, called, memory, split};
use crate::command::db::{Executed, Request, WatchFlag};
use crate::command::{Context, Plan};
use crate::resp::Protocol;
use std::sync::Arc;

/// Runs a blocking command on an empty key and registers the client as a waiter.
fn wait(client: &mut Client, request: &str) {
    let args = split(request);
    let row = called(&args).unwrap();
    let (mut batch, Executed::Empty(empty)) = client.begin(request) else { panic!("the command must block") };
    let deliver = Box::new(|_| ());
    batch.wait(Request { db: 0, run: row.run, spec: row, args: &args, protocol: Protocol::Resp2, deliver }, empty);
    batch.commit().unwrap();
}

#[test]
fn a_watch_triggers_even_with_a_blmove_waiter() {
    // Try both directions, so that the destination's lock sorts first in one of them.
    for (from, to) in [("a", "b"), ("b", "a")] {
        let mut client = memory();
        wait(&mut client, &format!("blmove {from} {to} left left 0"));
        let watch = Arc::new(WatchFlag::default());
        let key = client.databases.watch(&mut Plan::new(), Context::default(), 0, from.as_bytes(), &watch).unwrap();
        client.run(&["set", "other", "1"]);
        assert!(!watch.is_raised());
        client.run(&["set", from, "1"]);
        assert!(watch.is_raised(), "{from}");
        client.databases.unwatch(&[key], &watch);
    }
}
