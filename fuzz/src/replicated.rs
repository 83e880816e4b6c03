//! Requests and responses between the nodes of a replicated map: decoded data round-trips.

use aidb_consensus::replicated::format::{
    Answer, Attempt, Granted, KeyVersion, Lookup, Request, SessionRecord, attached, decode_leases, decode_reply,
    lease_of, once_of, revision_of, session_of, split_number,
};
use aidb_consensus::replicated::typed::format as typed_format;

/// Decodes `input` as an attempt, as an answer, and as the keys and values of sessions and leases.
pub fn call(input: &[u8]) {
    if let Some(attempt) = Attempt::decode(input) {
        let mut body = Attempt::head(attempt.number, attempt.session, attempt.first_call);
        body.extend(attempt.requests.iter().flat_map(|request| request.encode()));
        for request in &attempt.requests {
            content(*request);
        }
        assert_eq!(Attempt::decode(&body), Some(attempt));
    }
    if let Some(answer) = Answer::decode(input) {
        for reply in &answer.replies {
            decode_reply(reply);
        }
        assert_eq!(Answer::decode(&answer.encode()), Some(answer));
    }
    let _ = (decode_reply(input), SessionRecord::decode(input), session_of(input), once_of(input), split_number(input));

    if let Some(version) = KeyVersion::decode(input) {
        assert_eq!(KeyVersion::decode(&version.encode()), Some(version));
    }
    let _ = (KeyVersion::split(input), Granted::decode(input), revision_of(input), decode_leases(input));
    let _ = (attached(input), lease_of(input));

    let mut message = typed_format::Message { shape: &[], value: &[] }.encode("name");
    message.pop();
    message.extend(input);
    if let Some(message) = typed_format::Message::decode("name", &message) {
        assert_eq!(typed_format::Message::decode("name", &message.encode("name")), Some(message));
    }
}

/// Decodes the operation, lookup or typed write inside a request.
fn content(request: Request<'_>) {
    let resent = |session: u64, request: Vec<u8>| [Attempt::head(1, session, 1), request].concat();

    if let Ok(Some(operation)) = request.operation() {
        let body = resent(1, operation.request());
        assert_eq!(Attempt::decode(&body).unwrap().requests[0].operation().unwrap(), Some(operation));
    }
    if let Ok((envelope, inner)) = typed_format::Envelope::open(request)
        && envelope != typed_format::Envelope::default()
    {
        let body = resent(1, envelope.around(inner.encode()));
        let reopened = typed_format::Envelope::open(Attempt::decode(&body).unwrap().requests[0]).unwrap();
        assert_eq!(reopened, (envelope, inner));
    }
    if let Request::Get(key) = request
        && let Some(lookup) = Lookup::decode(key)
    {
        assert_eq!(Attempt::decode(&resent(0, lookup.request())).unwrap().requests, [request]);
    }
}
