//! The calls that the nodes of a replicated map send each other, and their answers. Decoded data encodes to the same again.

use aidb::replicated::format::{Answer, Attempt, SessionRecord, decode_reply, once_of, session_of, split_number};

/// Decodes `input` as an attempt, as an answer, and as the keys and values of a session.
pub fn call(input: &[u8]) {
    if let Some(attempt) = Attempt::decode(input) {
        let mut body = Attempt::head(attempt.number, attempt.session, attempt.first_call);
        body.extend(attempt.requests.iter().flat_map(|request| request.encode()));
        assert_eq!(Attempt::decode(&body), Some(attempt));
    }
    if let Some(answer) = Answer::decode(input) {
        answer.replies.iter().for_each(|reply| drop(decode_reply(reply)));
        assert_eq!(Answer::decode(&answer.encode()), Some(answer));
    }
    let _ = (decode_reply(input), SessionRecord::decode(input), session_of(input), once_of(input), split_number(input));
}
