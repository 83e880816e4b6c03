//! The replica handshake: however the master's reply is split, it yields a result, an error or a request for more
//! input.

use aidb_redis::psync::handshake::{Greeting, Handshake, Outcome};

const ID: &str = "0123456789abcdef0123456789abcdef01234567";

/// Feeds `answers` in chunks of `part` bytes. Returns the number of bytes consumed, and the outcome if there is one.
fn shake(answers: &[u8], known: bool, part: usize) -> (usize, Option<Result<Outcome, String>>, Vec<u8>) {
    let known = known.then(|| (ID.to_owned(), 91));
    let mut handshake = Handshake::new(Greeting { password: "secret".to_owned(), known, ..Greeting::default() });
    let mut start = 0;
    let mut end = 0;
    let mut sent = handshake.take_output();
    while end < answers.len() {
        end = (end + part).min(answers.len());
        match handshake.receive(&answers[start..end]) {
            Err(why) => return (start, Some(Err(why)), sent),
            Ok((consumed, outcome)) => {
                assert!(consumed <= end - start);
                start += consumed;
                sent.extend(handshake.take_output());
                if let Some(outcome) = outcome {
                    return (start, Some(Ok(outcome)), sent);
                }
            }
        }
    }
    (start, None, sent)
}

/// Checks one input, whose first byte selects whether the replica asks for a partial resync.
pub fn handshake(input: &[u8]) {
    let Some((choice, answers)) = input.split_first() else { return };
    let known = choice & 1 == 1;
    let part = usize::from(choice >> 1) + 1;
    let whole = shake(answers, known, answers.len().max(1));
    let divided = shake(answers, known, part);
    assert_eq!(whole.1.as_ref().map(Result::is_ok), divided.1.as_ref().map(Result::is_ok));
    if let (Some(Ok(outcome)), Some(Ok(other))) = (&whole.1, &divided.1) {
        assert_eq!((outcome, whole.0, whole.2), (other, divided.0, divided.2));
    }
}
