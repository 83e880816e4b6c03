//! Multi-node tests, which check that a fault on one node does not affect the others.

use crate::runtime::net::SimNet;
use crate::runtime::nodes::run_node;
use crate::{At, Fault, FaultEvent, Outcome, Simulated, WorldConfig, run};
use aidb::env::Env;
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The number of frames that each node sends.
const FRAMES: usize = 500;
const SEND_INTERVAL: Duration = Duration::from_millis(10);

/// A node's monotonic and wall-clock time at each send, and the number of frames it received.
#[derive(Clone, Debug, Default)]
struct Observations {
    mono_times: Vec<Duration>,
    wall_times: Vec<Duration>,
    frames: usize,
}

/// Returns the longest gap between consecutive timestamps.
fn longest_gap(times: &[Duration]) -> Duration {
    times.windows(2).map(|pair| pair[1] - pair[0]).max().expect("several frames")
}

/// Exchanges frames with the other node for five seconds.
fn exchange_frames(env: &Env, node: u8, observed: &RefCell<Observations>) {
    let net = SimNet::new(node, 2);
    let start = env.now();
    let receive_all = |wait| {
        while net.wait(Some(wait)).is_some() {
            observed.borrow_mut().frames += 1;
        }
    };
    for _ in 0..FRAMES {
        observed.borrow_mut().mono_times.push(env.now().since(start));
        observed.borrow_mut().wall_times.push(Duration::from_micros(env.wall().0));
        net.post(3 - node, Bytes::new());
        env.sleep(SEND_INTERVAL);
        receive_all(Duration::ZERO);
    }
    receive_all(Duration::from_secs(5));
}

/// Runs two nodes that exchange frames, with one fault.
fn two_nodes(event: FaultEvent) -> (Outcome, [Observations; 2]) {
    let observed: [Rc<RefCell<Observations>>; 2] = Default::default();
    let shared = observed.clone();
    let outcome = run(&WorldConfig { also: vec![event], ..WorldConfig::calm(1) }, |harness| {
        harness.run_process(move |env| {
            let start = |(node, observed): (u8, Rc<RefCell<Observations>>)| {
                env.spawn_local("keeper", move || {
                    run_node(node, move |env| exchange_frames(&env, node, &observed));
                })
            };
            let supervisors: Vec<_> = (1..).zip(shared).map(start).collect();
            for supervisor in supervisors {
                assert!(supervisor.join());
            }
        });
    });
    assert_eq!((&outcome.violation, &outcome.fired[..]), (&None, &[event][..]));
    (outcome, observed.map(|observed| observed.take()))
}

#[test]
fn a_paused_node_receives_its_frames_on_resume() {
    let pause_length = Duration::from_secs(2);
    let pause = Fault::Pause { node: 1, steps: 7, ns: pause_length.as_nanos() as u64 };
    let (_, [paused, other]) = two_nodes(FaultEvent { at: At::Second(1), fault: pause });
    let about = |expected: Duration| expected..expected + 2 * SEND_INTERVAL;
    assert!(about(pause_length).contains(&longest_gap(&paused.mono_times)), "{:?}", longest_gap(&paused.mono_times));
    assert!(about(SEND_INTERVAL).contains(&longest_gap(&other.mono_times)), "{:?}", longest_gap(&other.mono_times));
    assert_eq!((paused.frames, other.frames), (FRAMES, FRAMES));
}

#[test]
fn a_clock_jump_affects_only_one_node() {
    let hour = Duration::from_secs(3600);
    let clock = Fault::Clock { node: 1, drift_ppm: 10_000, ahead_us: hour.as_micros() as i64 };
    let (_, [ahead, other]) = two_nodes(FaultEvent { at: At::Second(1), fault: clock });
    assert!(longest_gap(&ahead.wall_times) >= hour && longest_gap(&other.wall_times) < 2 * SEND_INTERVAL);
    assert!(longest_gap(&ahead.mono_times) < 2 * SEND_INTERVAL, "the monotonic clock never jumps");
}
