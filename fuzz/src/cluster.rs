//! Cluster log records, entry writes and messages: decoded data round-trips.

use aidb_consensus::cluster::format::{Applied, Write, begin_entry, decode_cut, encode_cut, put_write, writes};
use aidb_consensus::cluster::frames::format::{
    Greeting, Hello, PassedClient, Status, decode_ask, decode_part_head, decode_published, decode_shard_published,
    encode_ask, encode_published, encode_shard_published, is_intact,
};
use aidb_consensus::cluster::frames::gossip::format::{Credentials, Gossip};
use aidb_consensus::cluster::frames::request::format::{
    KeysReply, Outcome, decode_request, decode_together, encode_request,
};
use aidb_consensus::cluster::metadata;
use aidb_consensus::cluster::metadata::format::{decode_users, encode_users};
use aidb_consensus::cluster::metadata::{Seen, plan};
use aidb_consensus::raft::format::{Record, decode, put_entries, put_state};
use aidb_consensus::raft::wire::format::{decode_messages, put_message};
use aidb_consensus::raft::{Entry, EntryId};
use aidb_engine::log::sealed::format::unseal;

/// Decodes `input` as a frame of the log.
pub fn log(input: &[u8]) {
    let Ok(records) = decode(input) else { return };
    let mut again = Vec::new();
    for (group, record) in records {
        match record {
            Record::State(state) => put_state(&mut again, group, &state),
            Record::Entries { before, entries } => {
                let entry = |(index, (term, range)): (u64, (u64, std::ops::Range<usize>))| Entry {
                    mark: EntryId { index, term },
                    data: input[range].to_vec().into(),
                };
                let entries: Vec<Entry> = (before.index + 1..).zip(entries).map(entry).collect();
                put_entries(&mut again, group, before.term, &entries);
            }
        }
    }
    assert_eq!(again, input);
}

/// Decodes `input` as entry data, as a node's applied state, and as metadata writes.
pub fn entry(input: &[u8]) {
    if let Some(writes) = writes(input).collect::<Option<Vec<_>>>()
        && !input.is_empty()
    {
        let mut again = begin_entry();
        for write in writes {
            put_write(&mut again, write);
        }
        assert_eq!(again, input);
    }
    if let Some(applied) = Applied::decode(input) {
        assert_eq!(applied.encode(), input);
    }
    let puts = writes(input)
        .filter_map(|write| if let Some(Write::Put(key, value)) = write { Some((key, value)) } else { None });
    if let Some(metadata) = metadata::format::decode(puts) {
        plan(&metadata, &Seen::default());
        let again = metadata::format::encode(&metadata);
        assert_eq!(metadata::format::decode(again.iter().map(|(key, value)| (&key[..], &value[..]))), Some(metadata));
    }
}

/// Decodes `input` as a message between nodes.
pub fn message(input: &[u8]) {
    if let Some(messages) = decode_messages(input) {
        let mut again = Vec::new();
        for (group, message) in &messages {
            put_message(&mut again, *group, message);
        }
        assert!(again.len() <= input.len(), "re-encoding made the messages longer");
        assert_eq!(decode_messages(&again), Some(messages));
    }
    if let Some(status) = Status::decode(input) {
        assert_eq!(Status::decode(&status.encode()), Some(status));
    }
    if let Some((status, gossip)) = Gossip::decode(input) {
        let mut again = status.encode();
        gossip.put(&mut again);
        assert_eq!(Gossip::decode(&again), Some((status, gossip)));
    }
    if let Some(client) = PassedClient::decode(input) {
        assert_eq!(PassedClient::decode(&client.encode()), Some(client));
    }
    if let Some(outcome) = Outcome::decode(input) {
        assert_eq!(Outcome::decode(&outcome.encode()), Some(outcome));
    }
    if let Some(reply) = KeysReply::decode(input) {
        assert_eq!(KeysReply::decode(&reply.encode()), Some(reply));
    }
    if let Some(hello) = Hello::decode(input) {
        assert_eq!(Hello::decode(&hello.encode()), Some(hello));
    }
    if let Some((head, body)) = input.split_first_chunk()
        && let Some((kind, part, len)) = decode_part_head(*head)
        && len == body.len()
        && is_intact(head, body)
    {
        assert_eq!(aidb_consensus::cluster::frames::format::part_head(kind, part, body), *head);
    }
}

/// Decodes `input` as a request between nodes, as a published message, as a greeting, as the users of a cluster, and as
/// a cut.
pub fn request(input: &[u8]) {
    if let Some((kind, data)) = decode_request(input) {
        assert_eq!(decode_request(&encode_request(kind, data)), Some((kind, data)));
    }
    if let Some((number, kind, data)) = decode_ask(input) {
        assert_eq!(decode_ask(&encode_ask(number, kind, data)), Some((number, kind, data)));
    }
    if let Some((channel, message)) = decode_published(input) {
        assert_eq!(decode_published(&encode_published(channel, message)), Some((channel, message)));
    }
    if let Some((channel, message)) = decode_shard_published(input) {
        assert_eq!(encode_shard_published(channel, message), input);
    }
    let _ = (Greeting::decode(input), Credentials::decode(input), decode_together(input));
    let keys = aidb_engine::KeyRing::new(1, [(1, [7; 32])]).ok();
    let sealed = [b"AIDBSEAL", input].concat();
    assert!(
        unseal(keys.as_ref(), "USERS".as_ref(), &sealed).is_err(),
        "unsealed input that was not sealed with the key"
    );
    if let Some(users) = decode_users(input) {
        assert_eq!(encode_users(&users), input);
    }
    if let Some(cut) = decode_cut(input) {
        assert_eq!(encode_cut(&cut), input);
    }
}
