//! Tests `aidb_sim::test(..).nodes(n)`: every node and network fault can be injected, shrunk and reported.

use super::programs::said;
use aidb::env::{Env, read_file, write_file_atomic};
use aidb_sim::{FaultConfig, Rate, SimNode, Simulated};
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(200);

fn no_check<K>(_: &[Env], _: &K) -> Result<(), String> {
    Ok(())
}

/// Node 1 sends 20 numbers, and node 2 expects each to arrive exactly once, in order and on time.
fn send_sequence(node: &SimNode, _: &()) -> Result<(), String> {
    for number in 0..20 {
        if node.number() == 1 {
            node.net().send(2, format!("<{number}>"));
            node.env().sleep(STEP);
        } else {
            let message = node.net().receive(2 * STEP).map(|message| (message.from, message.bytes));
            assert_eq!(message, Some((1, format!("<{number}>").into())), "the order is broken");
        }
    }
    Ok(())
}

#[test]
fn each_fault_is_injected_and_shrinks_to_one_event() {
    let no_faults = FaultConfig::default;
    let rate = Rate::one_in(5);
    let late = || FaultConfig { frame_late_ns_max: 2_000_000_000, ..no_faults() };
    aidb_sim::test(0..10).quiet().faults(move |_| no_faults()).nodes(2).run(send_sequence, no_check);
    for (faults, line) in [
        (FaultConfig { frame_lost: rate, ..no_faults() }, "from node 1 to node 2 is lost"),
        (FaultConfig { frame_twice: rate, ..late() }, "arrives again"),
        (FaultConfig { frame_late: rate, ..late() }, " late\n"),
        (FaultConfig { cut: rate, cut_seconds_max: 2, ..no_faults() }, "partition at "),
        (FaultConfig { pause: rate, pause_ns_max: 3_000_000_000, ..no_faults() }, "node 1 pauses"),
        (FaultConfig { crash: rate, crashes_max: 3, ..no_faults() }, "process crash"),
    ] {
        let report =
            said(|| aidb_sim::test(0..100).faults(move |_| faults.clone()).nodes(2).run(send_sequence, no_check));
        assert!(
            report.contains("the order is broken") && report.contains("faults to 1 in") && report.contains(line),
            "{report}"
        );
        let page = report.lines().find_map(|line| line.trim().strip_prefix("report:")).unwrap();
        let page = std::fs::read_to_string(page.trim()).unwrap();
        assert!(page.contains("<th>node 2") && page.contains("starts") && !page.contains("<0>"), "{page}");
    }
}

/// Node 1 trusts that its work cannot outlast its lease, and makes no call that a pause could delay instead.
#[test]
fn a_pause_can_lengthen_a_sleep() {
    let program = |node: &SimNode, lease_age: &Cell<u8>| {
        for _ in 0..10 {
            if node.number() == 1 {
                lease_age.set(0);
            } else {
                lease_age.set(lease_age.get() + 1);
                node.net().send(1, "is the lease free?");
            }
            node.env().sleep(STEP);
            assert!(node.number() == 2 || lease_age.get() < 5, "the lease has passed");
        }
        Ok(())
    };
    let faults = |_| FaultConfig { pause: Rate::one_in(2), pause_ns_max: 3_000_000_000, ..FaultConfig::default() };
    let report = said(|| aidb_sim::test(0..100).faults(faults).nodes(2).run(program, no_check));
    assert!(report.contains("the lease has passed") && report.contains("node 1 pauses"), "{report}");
}

/// At the rates that suit long programs, about 10 of these seeds would duplicate it.
#[test]
fn a_single_message_is_often_duplicated() {
    let duplicates = Rc::new(Cell::new(0));
    let counter = Rc::clone(&duplicates);
    let program = move |node: &SimNode, _: &()| {
        if node.number() == 1 {
            node.net().send(2, "hello");
        } else if (0..2).all(|_| node.net().receive(20 * STEP).is_some()) {
            counter.set(counter.get() + 1);
        }
        Ok(())
    };
    aidb_sim::test(0..400).quiet().nodes(2).run(program, no_check);
    assert!(duplicates.get() >= 25, "{}", duplicates.get());
}

#[test]
fn each_node_has_its_own_disk() {
    let file = Path::new("/number");
    aidb_sim::test(0..30).nodes(4).run(
        move |node, _: &()| write_file_atomic(node.env().disk(), file, &[node.number()]),
        move |disks, _| {
            let numbers = disks.iter().map(|env| read_file(env.disk(), file)).collect::<Result<Vec<_>, _>>()?;
            assert_eq!(numbers, [[1], [2], [3], [4]]);
            Ok(())
        },
    );
}

#[test]
fn finished_node_waits_for_others() {
    let program = |node: &SimNode, order: &RefCell<Vec<u8>>| {
        node.env().sleep(STEP * node.number().into());
        order.borrow_mut().push(node.number());
        node.done();
        assert_eq!(*order.borrow(), [1, 2, 3]);
        Ok(())
    };
    aidb_sim::test(0..5).quiet().faults(|_| FaultConfig::default()).nodes(3).run(program, no_check);
}

#[test]
fn reports_unfinished_node_and_its_error() {
    let program = |node: &SimNode, _: &()| if node.number() == 2 { Err("no leader".to_owned()) } else { Ok(()) };
    let report = said(|| aidb_sim::test(0..1).nodes(3).completion_timeout(STEP).run(program, no_check));
    assert!(report.contains("node 2 is not done 200ms after the last fault; its last error: no leader"), "{report}");
}

#[test]
fn reports_failed_checks_and_misuse() {
    let test = || aidb_sim::test(0..1).faults(|_| FaultConfig::default()).nodes(2);
    let check = said(|| test().run(|_, _: &Cell<u8>| Ok(()), |disks, _| Err(format!("{} disks", disks.len()))));
    assert!(check.contains("check: 2 disks"), "{check}");
    let send_to_unknown_node = |node: &SimNode, _: &()| {
        node.net().send(3, "hello");
        Ok(())
    };
    assert!(
        said(|| test().run(send_to_unknown_node, no_check)).contains("cannot send to node 3: the nodes are 1 to 2")
    );
    let two_receivers = |node: &SimNode, _: &()| {
        let net = node.net();
        node.env().spawn_local("second", move || drop(net.receive(Duration::MAX)));
        net.receive(Duration::MAX).map(drop).ok_or_else(String::new)
    };
    assert!(said(|| test().run(two_receivers, no_check)).contains("wait for messages, but only one may receive"));
    assert!(said(|| drop(aidb_sim::test(0..1).nodes(8))).contains("1 to 7 nodes"));
}
