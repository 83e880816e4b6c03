//! The data that cluster nodes write and send: log records, writes of entries, messages. Decoded data encodes to the same again.

use aidb::cluster::format::{Applied, Write, begin_entry, decode_moment, encode_moment, put_write, writes};
use aidb::cluster::roster::format::{decode_users, encode_users};
use aidb::cluster::roster::{self, Seen, plan};
use aidb::cluster::sealed::format::unseal;
use aidb::raft::format::{Record, decode, put_entries, put_state};
use aidb::raft::wire::format::{
    Greeting, Hello, PassedClient, Status, decode_ask, decode_frame_head, decode_messages, decode_news, encode_ask,
    encode_news, is_intact, put_message,
};
use aidb::raft::wire::gossip::format::{Credentials, Gossip};
use aidb::raft::wire::request::format::{KeysReply, Outcome, decode_request, decode_together, encode_request};
use aidb::raft::{Entry, EntryId};

/// Decodes `input` as a frame of the log.
pub fn log(input: &[u8]) {
    let Ok(records) = decode(input) else { return };
    let mut again = Vec::new();
    for (group, record) in records {
        match record {
            Record::State(state) => put_state(&mut again, group, &state),
            Record::Entries { before, entries } => {
                let entry = |(index, (term, place)): (u64, (u64, std::ops::Range<usize>))| Entry {
                    mark: EntryId { index, term },
                    data: input[place].to_vec().into(),
                };
                let entries: Vec<Entry> = (before.index + 1..).zip(entries).map(entry).collect();
                put_entries(&mut again, group, before.term, &entries);
            }
        }
    }
    assert_eq!(again, input);
}

/// Decodes `input` as the data of an entry, as a node's applied state, and as the writes of a roster.
pub fn entry(input: &[u8]) {
    if let Some(writes) = writes(input).collect::<Option<Vec<_>>>()
        && !input.is_empty()
    {
        let mut again = begin_entry();
        writes.into_iter().for_each(|write| put_write(&mut again, write));
        assert_eq!(again, input);
    }
    if let Some(applied) = Applied::decode(input) {
        assert_eq!(applied.encode(), input);
    }
    let puts = writes(input)
        .filter_map(|write| if let Some(Write::Put(key, value)) = write { Some((key, value)) } else { None });
    if let Some(roster) = roster::format::decode(puts) {
        plan(&roster, &Seen::default());
        let again = roster::format::encode(&roster);
        assert_eq!(roster::format::decode(again.iter().map(|(key, value)| (&key[..], &value[..]))), Some(roster));
    }
}

/// Decodes `input` as a message between nodes.
pub fn message(input: &[u8]) {
    if let Some(messages) = decode_messages(input) {
        let mut again = Vec::new();
        messages.iter().for_each(|(group, message)| put_message(&mut again, *group, message));
        assert!(again.len() <= input.len(), "zeros may be left out");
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
        && let Some((kind, len)) = decode_frame_head(head)
        && len == body.len()
        && is_intact(head, body)
    {
        assert_eq!(aidb::raft::wire::format::frame_head(kind, body), *head);
    }
}

/// Decodes `input` as a request between nodes, as news for subscribers, as a greeting, as the users of a cluster, and as a moment.
pub fn request(input: &[u8]) {
    if let Some((kind, data)) = decode_request(input) {
        assert_eq!(decode_request(&encode_request(kind, data)), Some((kind, data)));
    }
    if let Some((number, kind, data)) = decode_ask(input) {
        assert_eq!(decode_ask(&encode_ask(number, kind, data)), Some((number, kind, data)));
    }
    if let Some((channel, message)) = decode_news(input) {
        assert_eq!(decode_news(&encode_news(channel, message)), Some((channel, message)));
    }
    let _ = (Greeting::decode(input), Credentials::decode(input), decode_together(input));
    let (keys, sealed) = (aidb::KeyRing::new(1, [(1, [7; 32])]).ok(), [b"AIDBSEAL", input].concat());
    assert!(unseal(keys.as_ref(), "USERS".as_ref(), &sealed).is_err(), "no input has the key");
    if let Some(users) = decode_users(input) {
        assert_eq!(encode_users(&users), input);
    }
    if let Some(moment) = decode_moment(input) {
        assert_eq!(encode_moment(&moment), input);
    }
}
