//! `ACL SETUSER` rules and ACL files: a user round-trips through `ACL LIST`, and any request can be checked.

use aikv::acl::{describe, dry_run, rewrite_file};

/// Parses the first line of `input` as rules and the second as a request. Words are separated by spaces.
pub fn rules(input: &[u8]) {
    let mut lines = input.splitn(2, |byte| *byte == b'\n');
    let [rules, request] = [lines.next(), lines.next()]
        .map(|line| -> Vec<&[u8]> { line.unwrap_or_default().split(|byte| *byte == b' ').collect() });
    match describe(&rules) {
        Ok(shown) => {
            let again: Vec<&[u8]> = shown.split(|byte| *byte == b' ').collect();
            assert_eq!(describe(&again), Ok(shown.clone()));
            assert_eq!(dry_run(&rules, &request), dry_run(&again, &request));
        }
        Err(reply) => assert!(reply.starts_with(b"ERR ")),
    }
}

/// Parses `input` as an ACL file, whose users must round-trip through `ACL SAVE`.
pub fn file(input: &[u8]) {
    match rewrite_file(input) {
        Ok(saved) => assert_eq!(rewrite_file(&saved), Ok(saved)),
        Err(message) => assert!(message.starts_with("users.acl: "), "{message}"),
    }
}
