//! Connects two multiplexers without a network.

use super::*;

const POOL_BYTES: usize = 16 << 20;

struct Ends {
    near: Arc<Multiplexer>,
    far: Arc<Multiplexer>,
    accepted: Vec<LinkStream>,
}

impl Ends {
    fn new() -> Ends {
        let [near, far] = [(); 2].map(|()| Multiplexer::new(&Arc::default()));
        far.pool.set_limits(POOL_BYTES, POOL_BYTES);
        let mut frame = Vec::new();
        far.put_budget(&mut frame);
        near.receive(&mut frame, usize::MAX, &mut |_, _| ()).unwrap();
        Ends { near, far, accepted: Vec::new() }
    }

    /// Carries one batch in each direction, in chunks that split frames. Returns whether there was any.
    fn exchange(&mut self) -> bool {
        let mut turns = 0;
        for (from, to) in [(&self.near, &self.far), (&self.far, &self.near)] {
            let mut frames = Vec::new();
            let mut input = Vec::new();
            turns += from.take_frames(&mut frames);
            for chunk in frames.chunks(4099) {
                input.extend_from_slice(chunk);
                to.receive(&mut input, usize::MAX, &mut |_, stream| self.accepted.push(stream)).unwrap();
            }
            assert!(input.is_empty());
        }
        turns > 0
    }

    fn open(&mut self) -> (LinkStream, LinkStream) {
        let near = self.near.open(b"client").unwrap();
        while self.exchange() {}
        (near, self.accepted.pop().unwrap())
    }
}

fn write(stream: &mut LinkStream, bytes: &[u8]) -> io::Result<usize> {
    match Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
        Poll::Ready(written) => written,
        Poll::Pending => Ok(0),
    }
}

/// Returns `None` if the read would block.
fn read(stream: &mut LinkStream) -> Option<Vec<u8>> {
    let mut space = vec![0; 50_000];
    let mut buffer = ReadBuf::new(&mut space);
    let poll = Pin::new(stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
    poll.is_ready().then(|| buffer.filled().to_vec())
}

#[test]
fn stalled_streams_are_bounded_and_block_no_other() {
    let data: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    for count in [1, 30, 1000] {
        let mut ends = Ends::new();
        let mut stalled: Vec<_> = (0..count).map(|_| ends.open()).collect();
        let mut stalled_bytes = 0;
        for (near, _) in &mut stalled {
            while let written @ 1.. = write(near, &data).unwrap() {
                stalled_bytes += written;
                while ends.exchange() {}
            }
        }
        let own_bytes = count * OWN_WINDOW_BYTES;
        assert!(stalled_bytes > own_bytes && stalled_bytes <= own_bytes + POOL_BYTES / BUDGET_DIVISOR);
        assert!(ends.far.pool.used() >= stalled_bytes);

        let (mut near, mut far) = ends.open();
        let mut sent = 0;
        let mut received = Vec::new();
        while received.len() < data.len() {
            sent += write(&mut near, &data[sent..]).unwrap();
            ends.exchange();
            received.extend(read(&mut far).expect("the stream makes progress"));
            ends.exchange();
        }
        assert!(received == data);

        drop((stalled, near, far));
        while ends.exchange() {}
        for end in [ends.near, ends.far] {
            assert!(end.close_if_unused());
            assert_eq!((end.pool.used(), end.table.lock().borrowed_bytes), (0, 0));
        }
    }
}

#[test]
fn a_small_write_overtakes_large_ones() {
    let mut ends = Ends::new();
    let [mut first, mut second, mut small] = [(); 3].map(|()| ends.open());
    for (near, _) in [&mut first, &mut second] {
        assert_eq!(write(near, &vec![0; BATCH_BYTES]).unwrap(), BATCH_BYTES);
    }
    write(&mut small.0, b"ping").unwrap();
    ends.exchange();
    assert_eq!(read(&mut small.1).unwrap(), b"ping");
}

#[tokio::test]
async fn the_last_bytes_are_readable_after_a_stream_or_its_link_is_closed() {
    let mut ends = Ends::new();
    let [mut dropped, mut broken] = [(); 2].map(|()| ends.open());
    write(&mut dropped.0, b"last").unwrap();
    write(&mut broken.0, b"last").unwrap();
    drop(dropped.0);
    ends.exchange();

    for mut far in [dropped.1, broken.1] {
        assert_eq!(read(&mut far).unwrap(), b"last");
        assert_eq!(read(&mut far).unwrap(), b"");
        assert!(write(&mut far, b"late").is_err());
        ends.far.close().await;
    }
}

#[test]
fn a_reused_stream_id_or_unearned_credit_breaks_the_link() {
    let mut ends = Ends::new();
    let (near, _far) = ends.open();
    for (kind, bytes) in [(StreamKind::Open, 0), (StreamKind::Credit, 1)] {
        let mut frame = Vec::new();
        StreamHead { kind, stream: near.id, bytes }.put(&mut frame);
        assert_eq!(ends.far.receive(&mut frame, usize::MAX, &mut |_, _| ()), None);
    }
}
