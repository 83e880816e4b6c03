//! Sends large replies in chunks, each of which is read from a snapshot once the peer has taken the previous one.
//!
//! The send buffer is refilled as soon as it drains, so the rest of the session sees one long write.

use super::Session;
use crate::env::Env;

impl Session {
    /// Starts sending replies that have deferred parts.
    #[cold]
    pub(super) fn begin_stream(&mut self) {
        self.prepare_trailer();
        self.stream = Some(Box::new(self.state.out.take_replies()));
        self.continue_stream();
    }

    /// Fills the empty send buffer with the next chunk, if there is one.
    #[cold]
    pub(super) fn continue_stream(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        match stream.read(&mut self.output) {
            Ok(true) => {
                // A client that is still receiving a reply is not idle.
                let now = self.server.env.now();
                self.state.client.notes(|notes| notes.active = now);
                self.frame_chunk(false);
            }
            Ok(false) => {
                self.stream = None;
                self.frame_trailer();
            }
            Err(error) => {
                // Part of the reply has been sent, so the client would misread an error reply or any later reply.
                tracing::warn!(client = %self.state.client.id, %error, "client closed: cannot read the rest of its reply");
                self.stream = None;
                self.output.clear();
                self.state.out.truncate(0);
                self.state.client.kill();
                self.ending = true;
            }
        }
    }
}
