//! Programs written for the first release keep compiling: each renamed item still has its former name.
#![allow(unused_imports, reason = "an import is the check")]

use aidb::aof::archive::{Place as ArchivePlace, rebuild::ReconcileReport, remote::Remote};
use aidb::aof::chain::{At, Chain, First, LogChain, Span, Waited};
use aidb::aof::cursor::From as CursorFrom;
use aidb::aof::error::AofError;
use aidb::aof::format::Place as FramePlace;
use aidb::aof::joined::{Archived, JoinedChain};
use aidb::aof::log::Log;
use aidb::aof::manifest::States;
use aidb::aof::readers::Readers;
use aidb::aof::view::ViewChain;
use aidb::aof::watch::Watch as LogWatch;
use aidb::aof::{crypt, index, metrics, names, read, salvage, tail, types, verify};
use aidb::base::exposition::Kind as MetricKind;
use aidb::env::{Aside, before_waiting};
use aidb::lsm::table::format::Handle;
use aidb::lsm::{iter, iterator};

#[cfg(feature = "command")]
mod commands {
    use aidb::command::Run as CommandRun;
    use aidb::command::db::{
        Came, Deliver, Empty, Held, Made, Mark, Moment, Terms, Waiter, Watch as KeyWatch, Watched,
    };
    use aidb::command::hashed;
    use aidb::command::hyperloglog::format::Run as RegisterRun;
    use aidb::command::list::format::Place as ListPlace;
    use aidb::persistence::aof::{Entry, Place as LogPlace};
    use aidb::persistence::value::{Refusal, Taken};
}

#[cfg(feature = "server")]
mod servers {
    use aidb::server::clients::Notes;
    use aidb::server::parameters::Kind;
}

#[cfg(all(feature = "cluster", target_os = "linux"))]
mod nodes {
    use aidb::raft::machine::{Answer, Fate, Held, Lead, lost};
    use aidb::raft::node::Member;
    use aidb::raft::types::Mark;
    use aidb::raft::wire::format::MessageKind;

    #[test]
    fn messages_keep_their_former_names_and_numbers() {
        let numbers = [
            (MessageKind::Append, 3),
            (MessageKind::Appended, 4),
            (MessageKind::Vote, 5),
            (MessageKind::Voted, 6),
            (MessageKind::Offer, 7),
            (MessageKind::Heartbeat, 8),
            (MessageKind::HeartbeatHeard, 9),
            (MessageKind::Stand, 14),
            (MessageKind::PreVote, 17),
            (MessageKind::PreVoted, 18),
            (MessageKind::Pull, 32),
            (MessageKind::Chunk, 33),
            (MessageKind::Greet, 34),
            (MessageKind::Greeted, 35),
        ];
        assert!(numbers.iter().all(|(kind, number)| *kind as u8 == *number));
        assert_eq!(Lead(5), aidb::raft::LeaderTerm(5));
    }
}

#[test]
fn a_cursor_starts_where_it_was_told_to() {
    use aidb::aof::{Aof, AofConfig, From};
    let dir = tempfile::tempdir().unwrap();
    let (aof, _) = Aof::open(aidb::env::StdEnv, dir.path(), AofConfig::default()).unwrap();
    let ids = aof.append_sync(b"first").unwrap();
    let mut cursor = aof.cursor(From::Id(ids.start)).unwrap();
    assert_eq!(cursor.next_ref().unwrap().unwrap().id, ids.start);
}
