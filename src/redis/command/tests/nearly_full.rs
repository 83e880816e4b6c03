//! Tests that a nearly full disk rejects only the commands that may add data.

use super::*;
use crate::command::Failure;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn only_commands_that_may_add_data_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    let is_nearly_full = Arc::new(AtomicBool::new(false));
    client.databases.refuse_growth_while(is_nearly_full.clone());
    client.run_all("SET a 1;SET b 2;RPUSH list x y;HSET hash f 1 g 2");

    is_nearly_full.store(true, Ordering::Relaxed);
    for request in ["SET c 3", "INCR a", "RPUSH list z", "COPY a c"] {
        assert!(client.run_all(request).contains("MISCONF"), "{request}");
    }

    for request in ["GET a", "DEL a", "PEXPIRE b 1000", "LPOP list", "HDEL hash f", "FLUSHALL"] {
        assert!(!client.run_all(request).contains("MISCONF"), "{request}");
    }

    // Once admitted, a transaction runs to completion.
    let args = split("SET d 4");
    let mut batch = client.databases.begin(client.plan.only(&[&args]), client.context);
    batch.admit_all();
    assert_eq!(execute(&mut batch, 0, &args, &mut Encoder::new(Protocol::Resp2)), Executed::Done);
    assert!(batch.commit().unwrap().position.is_some());

    client.databases.set_peers_have_space(true);
    assert_eq!(client.run_all("SET c 3"), "+OK\n");
    client.databases.set_peers_have_space(false);
    is_nearly_full.store(false, Ordering::Relaxed);
    assert_eq!(client.run_all("SET c 4"), "+OK\n");
}

/// A batch that began at `maxdisk` used to report a full disk if a compaction ended the shortage while it ran.
#[test]
fn a_refusal_names_the_cause_that_its_batch_has_seen() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    let args = split("SET a 1");
    client.databases.set_exceeds_maxdisk(true);
    let mut batch = client.databases.begin(client.plan.only(&[&args]), client.context);
    client.databases.set_exceeds_maxdisk(false);

    let mut reply = Encoder::new(Protocol::Resp2);
    let _ = execute(&mut batch, 0, &args, &mut reply);
    let expected = Failure::EXCEEDS_MAXDISK.text();
    assert_eq!(String::from_utf8_lossy(reply.bytes()), format!("-{expected}\r\n"));
    assert_eq!(batch.space_refusal().unwrap().text(), expected);
}
