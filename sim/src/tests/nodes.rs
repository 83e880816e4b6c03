//! Several nodes in one world: a fault of one does not affect the others.

use crate::runtime::net::SimNet;
use crate::{At, Fault, FaultEvent, Outcome, SimEnv, WorldConfig, run};
use aidb::env::{Env, EnvJoin};
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The number of frames that each node sends, and their distance.
const FRAMES: usize = 500;
const PAUSE: Duration = Duration::from_millis(10);

/// A node's observations: its clock and its date at each frame that it sent, and the number of frames received.
#[derive(Clone, Debug, Default)]
struct Seen {
    moments: Vec<Duration>,
    dates: Vec<Duration>,
    frames: usize,
}

/// Returns the longest time between two consecutive moments.
fn longest(moments: &[Duration]) -> Duration {
    moments.windows(2).map(|pair| pair[1] - pair[0]).max().expect("several frames")
}

/// Sends frames to the other of two nodes for five seconds, and receives its frames.
fn chat(env: &SimEnv, node: u8, seen: &RefCell<Seen>) {
    let net = SimNet::new(node, 2);
    let began = env.now();
    let take = |wait| {
        while net.wait(Some(wait)).is_some() {
            seen.borrow_mut().frames += 1;
        }
    };
    for _ in 0..FRAMES {
        seen.borrow_mut().moments.push(env.now().since(began));
        seen.borrow_mut().dates.push(Duration::from_micros(env.wall().0));
        net.post(3 - node, Bytes::new());
        env.sleep(PAUSE);
        take(Duration::ZERO);
    }
    take(Duration::from_secs(5));
}

/// Runs two nodes that exchange frames, with one fault.
fn two_nodes(event: FaultEvent) -> (Outcome, [Seen; 2]) {
    let seen: [Rc<RefCell<Seen>>; 2] = Default::default();
    let theirs = seen.clone();
    let outcome = run(&WorldConfig { also: vec![event], ..WorldConfig::calm(1) }, |harness| {
        harness.run_process(move |env| {
            let start = |(node, seen): (u8, Rc<RefCell<Seen>>)| {
                let mine = env.clone();
                env.spawn_local("keeper", move || {
                    mine.run_node(node, move |env| chat(&env, node, &seen));
                })
            };
            let supervisors: Vec<_> = (1..).zip(theirs).map(start).collect();
            for supervisor in supervisors {
                assert!(supervisor.join());
            }
        });
    });
    assert_eq!((&outcome.violation, &outcome.fired[..]), (&None, &[event][..]));
    (outcome, seen.map(|seen| seen.take()))
}

#[test]
fn a_paused_node_receives_its_frames_on_resume() {
    let still = Duration::from_secs(2);
    let pause = Fault::Pause { node: 1, steps: 7, ns: still.as_nanos() as u64 };
    let (_, [stopped, other]) = two_nodes(FaultEvent { at: At::Second(1), fault: pause });
    let about = |expected: Duration| expected..expected + 2 * PAUSE;
    assert!(about(still).contains(&longest(&stopped.moments)), "{:?}", longest(&stopped.moments));
    assert!(about(PAUSE).contains(&longest(&other.moments)), "{:?}", longest(&other.moments));
    assert_eq!((stopped.frames, other.frames), (FRAMES, FRAMES));
}

#[test]
fn a_clock_jump_affects_only_one_node() {
    let hour = Duration::from_secs(3600);
    let clock = Fault::Clock { node: 1, drift_ppm: 10_000, ahead_us: hour.as_micros() as i64 };
    let (_, [ahead, other]) = two_nodes(FaultEvent { at: At::Second(1), fault: clock });
    assert!(longest(&ahead.dates) >= hour && longest(&other.dates) < 2 * PAUSE);
    assert!(longest(&ahead.moments) < 2 * PAUSE, "the monotonic clock never leaps");
}
