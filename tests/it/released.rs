//! Applications written for the first release keep compiling, because every renamed item has an alias.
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
use aidb::lsm::ttl::format::with_moment;
use aidb::lsm::{iter, iterator};

const _: fn(&aidb::aof::format::SegmentHeader, u64) -> FramePlace = aidb::aof::format::SegmentHeader::place;

#[cfg(feature = "command")]
mod commands {
    use aidb::command::Run as CommandRun;
    use aidb::command::db::{
        Came, Deliver, Empty, Held, Made, Mark, Moment, Terms, Waiter, Watch as KeyWatch, Watched,
    };
    use aidb::command::hashed;
    use aidb::command::hyperloglog::format::Run as RegisterRun;
    use aidb::command::list::format::Place as ListPlace;
    use aidb::command::{member_table::format::put_place, zset::format::place};
    use aidb::persistence::aof::{CommandLog, format::Found, manifest::Manifest};
    use aidb::persistence::aof::{Entry, Place as LogPlace};
    use aidb::persistence::psync::Handshake;
    use aidb::persistence::value::{Refusal, Taken};
    use aidb::replication::{Remark, RemarkedPlace, Stream, place::POSITION_KEY, remark::HOST_BYTES_MAX};

    #[test]
    fn annotations_keep_their_aliases() {
        let _ = |log: &CommandLog<aidb::env::StdEnv>, stream: &Stream<aidb::env::StdEnv>| {
            log.defer_remarks(|_| ());
            stream.on_news(|| ());
            log.append_remarks(|_| ())
        };
        let _ = (aidb::command::format::Header::placed, Remark::Place, Found::Remark);
        let mut place = aidb::replication::remark::RemarkedPlace::default();
        place.remark(b"#REPLACED\r\n");
        assert!(place.is_replaced());
    }
}

#[cfg(feature = "server")]
mod servers {
    use aidb::server::clients::Notes;
    use aidb::server::parameters::Kind;
}

#[cfg(all(feature = "cluster", target_os = "linux"))]
mod nodes {
    use aidb::cluster::format::{LIFE_BYTES, MOMENT, decode_moment, encode_moment, life_of};
    use aidb::cluster::moment::{HOLD_TIME, MomentId};
    use aidb::cluster::roster::{Roster, Standing, format::KEYS, plan, stored};
    use aidb::cluster::{Founding, Node, ReplicaStore};
    use aidb::env::StdEnv;
    use aidb::raft::machine::{Answer, Fate, Held, Lead, lost};
    use aidb::raft::node::Member;
    use aidb::raft::types::Mark;
    use aidb::raft::wire::format::{FrameKind, Greeting, Hello, MessageKind, Status, decode_news, encode_news};
    use aidb::raft::wire::request::format::RequestKind;
    use aidb::raft::{GroupId, Life, Members, StoppedGroup, Wish, found};

    #[test]
    fn clusters_keep_their_aliases() {
        let _ = |node: &Node<StdEnv>, raft: &aidb::raft::Node<StdEnv>, roster: &Roster, id: MomentId| {
            node.wish(roster.own_group(), aidb::raft::members::Wish::default());
            raft.wish(GroupId::at(raft.lanes()), Wish::default());
            node.follow_roster(roster);
            node.want_moment(id);
            node.mark_moment(id, drop);
            node.take_moment(id, 0);
            node.forget_moment(id);
            node.forget_old_moments();
        };

        let _ = (Roster::found, Members::founders, ReplicaStore::<StdEnv>::life, StoppedGroup::<StdEnv>::life);
        let number = |standing| match standing {
            Standing::In => 1,
            Standing::Leaves => 2,
            Standing::Gone => 3,
        };
        assert_eq!([Standing::Active, Standing::Draining, Standing::Removed].map(number), [1, 2, 3]);
        assert_eq!((FrameKind::News as u8, Greeting::SPEAKS), (7, Greeting::PROTOCOL_VERSION));
        assert_eq!((GroupId(1).place(), Life(1)), (0, aidb::raft::types::Life::FIRST));
    }

    #[test]
    fn messages_keep_their_aliases_and_numbers() {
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
fn a_cursor_starts_at_the_requested_position() {
    use aidb::aof::{Aof, AofConfig, From};
    let dir = tempfile::tempdir().unwrap();
    let (aof, _) = Aof::open(aidb::env::StdEnv, dir.path(), AofConfig::default()).unwrap();
    let ids = aof.append_sync(b"first").unwrap();
    let mut cursor = aof.cursor(From::Id(ids.start)).unwrap();
    assert_eq!(cursor.next_ref().unwrap().unwrap().id, ids.start);
}
