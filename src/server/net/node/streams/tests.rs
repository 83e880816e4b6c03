//! Connects two multiplexers without a network.

use super::super::pipe::Pipe;
use super::*;

struct Ends {
    near: Arc<Multiplexer>,
    far: Arc<Multiplexer>,
    accepted: Vec<LinkStream>,
    pool: Arc<MemoryPool>,
}

impl Ends {
    fn new() -> Ends {
        let pool = Arc::<MemoryPool>::default();
        pool.set_limits(16 << 20, 16 << 20);
        let [near, far] = [BULK_BYTES, usize::MAX].map(|bulk_bytes| Multiplexer::new(&pool, bulk_bytes));
        Ends { near, far, accepted: Vec::new(), pool }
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
        assert_eq!(stalled_bytes, count * WINDOW_BYTES);
        assert!(ends.pool.used() >= stalled_bytes);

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
        assert!(ends.near.close_if_unused() && ends.far.close_if_unused());
        assert_eq!(ends.pool.used(), 0);
    }
}

#[test]
fn only_bulk_data_asks_for_a_dedicated_link() {
    for (bytes, writes, is_bulk) in [(50, 2000, false), (5_000, 50, false), (20_000, 3, true), (500_000, 1, true)] {
        for is_reply in [false, true] {
            let mut ends = Ends::new();
            let (near, far) = ends.open();
            let (mut from, mut to) = if is_reply { (far, near) } else { (near, far) };
            for _ in 0..writes {
                write(&mut from, &vec![0; bytes]).unwrap();
                ends.exchange();
                read(&mut to).unwrap();
            }
            assert_eq!(ends.near.take_bulk_streams(), Vec::from_iter(is_bulk.then_some(to.id)));
            assert!(ends.near.take_bulk_streams().is_empty() && ends.far.take_bulk_streams().is_empty());
        }
    }
}

/// Sends data both ways while each end gets the dedicated link, and the shared link breaks, at the given steps. Returns
/// whether all of it arrives.
async fn send_while_moving(data: &[u8], connects_at: [usize; 2], breaks_at: usize) -> bool {
    let mut ends = Ends::new();
    let mut streams = <[_; 2]>::from(ends.open());
    let mut wires = <[_; 2]>::from(Pipe::pair()).map(Some);
    let mut sent = [0; 2];
    let mut received = [Vec::new(), Vec::new()];
    for step in 0..30 {
        for (side, stream) in streams.iter_mut().enumerate() {
            if step == connects_at[side] {
                stream.link.dedicate(stream.id, Box::new(wires[side].take().unwrap()));
            }
            sent[side] += write(stream, &data[sent[side]..]).unwrap_or(0);
            received[side].extend(read(stream).unwrap_or_default());
            if step == breaks_at {
                // The last batch is lost.
                stream.link.take_frames(&mut Vec::new());
                stream.link.close().await;
            }
        }
        ends.exchange();
    }
    assert!(received.iter().all(|bytes| data.starts_with(bytes)), "{connects_at:?}, {breaks_at}");
    received.iter().all(|bytes| bytes.len() == data.len())
}

#[tokio::test]
async fn a_stream_moves_at_any_point_without_a_gap() {
    let data: Vec<u8> = (0..600_000_u32).map(|at| (at % 251) as u8).collect();
    for connects_at in [[0, 0], [1, 0], [0, 1], [3, 1], [1, 3], [2, 2]] {
        for breaks_at in 0..6 {
            send_while_moving(&data, connects_at, breaks_at).await;
        }
        assert!(send_while_moving(&data, connects_at, 6).await, "a moved stream needs no shared link");
    }
    assert!(!send_while_moving(&data, [usize::MAX, 0], 6).await);
    assert!(send_while_moving(&data, [usize::MAX, 0], usize::MAX).await, "a failed handshake does no harm");
}

#[test]
fn a_small_write_overtakes_large_ones() {
    let mut ends = Ends::new();
    let [mut first, mut second, mut small] = [(); 3].map(|()| ends.open());
    for (near, _) in [&mut first, &mut second] {
        assert_eq!(write(near, &vec![0; BATCH_BYTES]).unwrap(), WINDOW_BYTES);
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
fn a_reused_stream_id_unearned_credit_or_early_move_breaks_the_link() {
    let mut ends = Ends::new();
    let (near, _far) = ends.open();
    for (kind, bytes) in [(StreamKind::Open, 0), (StreamKind::Credit, 1), (StreamKind::Moved, 0)] {
        let mut frame = Vec::new();
        StreamHead { kind, stream: near.id, bytes }.put(&mut frame);
        assert_eq!(ends.far.receive(&mut frame, usize::MAX, &mut |_, _| ()), None);
    }
}
