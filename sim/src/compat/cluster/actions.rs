//! Expands the [`Action`]s of a replicated map's cases from earlier releases into operations.

use super::replicated::Action;
use crate::base::chooser::Salted;
use crate::profile::grammar::draw;
use crate::profile::replicated::workload::{Edit, ExitKind, LeaseTtl, MapOp, MapSettings, Several, Ttl};
use crate::roll;

/// Returns the settings, which those cases derive from the world's seed.
pub(super) fn settings(seed: u64) -> MapSettings {
    MapSettings {
        retention_ms: roll(seed, "memory", 0).is_multiple_of(4).then_some(2000),
        churns_at_end: roll(seed, "restless", 0).is_multiple_of(4),
        ..MapSettings::default()
    }
}

/// Returns the operations of `action`, each with its delay if that is not the step's own.
pub(super) fn operations(action: Action, salt: u64) -> Vec<(Option<u32>, MapOp)> {
    let random = &mut Salted::new(salt);
    let key = draw(random);
    let slot = draw(random);
    let api = draw(random);
    let ttl = random.pick(&[LeaseTtl::Short, LeaseTtl::Medium, LeaseTtl::Long]);

    let op = match action {
        Action::Put if random.one_in(3) => MapOp::Rewrite { key, expiry: draw(random) },
        Action::Put => MapOp::Write { edits: Several(vec![Edit::Put(key)]), then_read: None, api },
        Action::PutExpiring => {
            let ttl = random.pick(&[Ttl::Zero, Ttl::Short, Ttl::Medium, Ttl::Long]);
            let edits = (0..random.pick(&[1, 2, 6])).map(|_| Edit::PutWithTtl(draw(random), ttl)).collect();
            MapOp::Write { edits: Several(edits), then_read: Some(key), api }
        }
        Action::Delete if random.one_in(2) => MapOp::Delete { key, api },
        Action::Delete => MapOp::Write { edits: Several(vec![Edit::DeleteRange(draw(random))]), then_read: None, api },
        Action::Read => MapOp::Get { key, method: draw(random), api },
        Action::Transact => {
            let (delay, test, is_negated, then, otherwise) = draw(random);
            MapOp::Transact { key, delay, test, is_negated, then, otherwise, lease: None, api }
        }
        Action::Command => {
            MapOp::Command { read: key, edits: draw(random), once: draw(random), ending: draw(random), api }
        }
        Action::Register | Action::Abandon => MapOp::Grant { slot, ttl, key, api },
        Action::Lock => MapOp::Lock { slot, ttl, method: draw(random), hold: Some(draw(random)) },
        Action::Watch => {
            let (prefix, start, is_async) = draw(random);
            MapOp::Watch { prefix, start, requires_leader: false, is_async }
        }
        Action::Cache => MapOp::Cache { prefix: draw(random), reopens: false, api },
        Action::HandOver => MapOp::TransferLeadership { api },
    };
    let sequel = match action {
        Action::Register => {
            Some((Some(random.pick(&[80, 160, 400, 2000])), MapOp::Release { slot, method: draw(random) }))
        }
        Action::Abandon => Some((Some(0), MapOp::Restart { exit: ExitKind::Crash })),
        _ => None,
    };
    [(None, op)].into_iter().chain(sequel).collect()
}
