//! The simpler forms of a workload and its operations, which the shrinker tries in their place.

use super::op::{Act, Api, Bounds, Call, Change, EngineOp, Lock, Scan, Span, Walk, WriteWay};
use super::workload::{EngineWorkload, Settings, Step};
use crate::check::value::{KeyShape, VALUE_BYTES_MIN};
use crate::profile::grammar::Simplify;
use crate::profile::steps::{Work, ops_mut};

impl Work for EngineWorkload {
    type Step = Step;

    fn steps_mut(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }

    fn smaller(&self, at: usize) -> Vec<EngineWorkload> {
        let Step::Client { op, .. } = &self.steps[at] else { return Vec::new() };
        op.simpler().into_iter().map(|simpler| self.with_op(at, |op| *op = simpler)).collect()
    }

    fn plainer(&self) -> Vec<EngineWorkload> {
        let mut smallest = self.clone();
        for op in ops_mut(&mut smallest.steps) {
            smallest_values(op);
        }

        let mut candidates = vec![smallest, EngineWorkload { has_disk_limit: false, ..self.clone() }];
        candidates
            .extend(self.settings.simpler().into_iter().map(|settings| EngineWorkload { settings, ..self.clone() }));
        candidates.extend(self.options.plainer().into_iter().map(|options| EngineWorkload { options, ..self.clone() }));
        candidates.push(EngineWorkload { key_shape: KeyShape::Short, ..self.clone() });
        candidates
    }

    fn subject(&self) -> String {
        format!("{} keys", self.keys)
    }
}

impl Simplify for EngineOp {
    fn simpler(&self) -> Vec<EngineOp> {
        let with = |change: &dyn Fn(&mut EngineOp)| {
            let mut op = self.clone();
            change(&mut op);
            op
        };
        let mut candidates = vec![
            with(&smallest_values),
            with(&|op| op.api = Api::Blocking),
            with(&|op| simplify(&mut op.call)),
            with(&|op| each_change(&mut op.call, put_only)),
        ];

        let parts = match &self.call {
            Call::Write { changes, .. } if changes.len() > 1 => changes.len(),
            Call::Transaction { acts, .. } => acts.len(),
            _ => 0,
        };
        candidates.extend((0..parts).map(|part| {
            with(&|op| match &mut op.call {
                Call::Write { changes, .. } => _ = changes.remove(part),
                Call::Transaction { acts, .. } => _ = acts.remove(part),
                _ => {}
            })
        }));
        candidates
    }
}

impl Simplify for Settings {
    fn simpler(&self) -> Vec<Settings> {
        vec![
            Settings { map: None, ..*self },
            Settings { splits_keys: false, ..*self },
            Settings { is_dense: false, ..*self },
            Settings { has_prefix_filters: false, ..*self },
            Settings { changes_options: false, ..*self },
            Settings { lacks_wal: false, ..*self },
            Settings { lacks_partial_merge: false, ..*self },
            Settings { default_level: None, ..*self },
            Settings { idle_job: None, ..*self },
            Settings { has_compact_wal: false, ..*self },
        ]
    }
}

fn smallest_values(op: &mut EngineOp) {
    if let Call::Ingest { bytes, .. } = &mut op.call {
        *bytes = VALUE_BYTES_MIN;
    }
    each_change(&mut op.call, |change| {
        if let Change::Put { bytes, .. } | Change::PutExpiring { bytes, .. } | Change::Merge { bytes, .. } = change {
            *bytes = VALUE_BYTES_MIN;
        }
    });
}

fn each_change(call: &mut Call, simplify: fn(&mut Change)) {
    let changes = match call {
        Call::Write { changes, .. } => Vec::from_iter(changes),
        Call::Race { change, .. } => vec![change],
        Call::Transaction { acts, .. } => {
            acts.iter_mut().filter_map(|act| if let Act::Change(change) = act { Some(change) } else { None }).collect()
        }
        _ => Vec::new(),
    };
    for change in changes {
        simplify(change);
    }
}

fn put_only(change: &mut Change) {
    match *change {
        Change::PutExpiring { key, bytes, .. } | Change::Merge { key, bytes } => *change = Change::Put { key, bytes },
        Change::DeleteRange(span) if span.start < span.end => *change = Change::Delete { key: span.start },
        _ => {}
    }
}

fn simplify(call: &mut Call) {
    match call {
        Call::Write { way, .. } => *way = WriteWay::Batch,
        Call::Ingest { start, end, .. } => *end = *start + 1,
        Call::Transaction { acts, tries, .. } => {
            *tries = 0;
            for act in acts {
                match act {
                    Act::Get { lock, .. } => *lock = Lock::None,
                    Act::Scan(scan) => *scan = Scan::of(plain(scan.span), Walk::Forward),
                    Act::Collect { back, .. } | Act::Settle { back, .. } => *back = false,
                    Act::Sleep { us } => *us = 1,
                    _ => {}
                }
            }
        }
        Call::GetMany { keys, .. } => keys.truncate(2),
        Call::Scan { scan, .. } => {
            *scan = Scan::of(plain(scan.span), if scan.walk == Walk::Inward { Walk::Forward } else { scan.walk });
        }
        Call::Sleep { us } => *us = 1,
        _ => {}
    }
}

fn plain(span: Span) -> Span {
    Span { bounds: Bounds::HalfOpen, ..span }
}
