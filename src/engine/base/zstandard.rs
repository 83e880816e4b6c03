//! zstd: compression with the C library, and decompression that also works without it.
//!
//! The `zstd` feature links the C library, which needs a C compiler to build. Without it, a pure Rust decoder still
//! reads all stored data at about a third of the speed, but compression is disabled: [`Compressor`] treats every block
//! as incompressible.

#[cfg(not(feature = "zstd"))]
pub(crate) use self::decoder::{Compressor, Decompressor};
#[cfg(feature = "zstd")]
pub(crate) use zstd::bulk::{Compressor, Decompressor};

/// Whether blocks can be compressed.
pub(crate) const COMPRESSES: bool = cfg!(feature = "zstd");
/// zstd's default compression level.
pub(crate) const USUAL_LEVEL: i32 = 3;

/// Returns the worst-case compressed size for `len` input bytes.
pub(crate) fn compressed_len_max(len: usize) -> usize {
    // A block that does not shrink is stored with a header, and small inputs need some additional space.
    len + (len >> 8) + ((128_usize << 10).saturating_sub(len) >> 11)
}

/// Returns the uncompressed size, if the frame header in `stored` records it.
pub(crate) fn content_len(stored: &[u8]) -> Option<usize> {
    const MAGIC: [u8; 4] = 0xFD2F_B528_u32.to_le_bytes();
    let (descriptor, rest) = stored.strip_prefix(&MAGIC)?.split_first()?;
    let is_single_segment = descriptor & 1 << 5 != 0;
    let dictionary_id_len = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let rest = rest.get(usize::from(!is_single_segment) + dictionary_id_len..)?;
    let (len, bias) = match descriptor >> 6 {
        0 if is_single_segment => (1, 0),
        0 => return None,
        1 => (2, 256),
        2 => (4, 0),
        _ => (8, 0),
    };

    let mut number = [0; 8];
    number[..len].copy_from_slice(rest.get(..len)?);
    usize::try_from(u64::from_le_bytes(number)).ok()?.checked_add(bias)
}

/// A pure Rust decoder with the same interface as the C bindings.
#[cfg(any(test, not(feature = "zstd")))]
mod decoder {
    use ruzstd::decoding::FrameDecoder;
    use std::io;

    /// Decompresses frames.
    pub(crate) struct Decompressor<'a>(FrameDecoder, std::marker::PhantomData<&'a ()>);

    impl Decompressor<'_> {
        pub(crate) fn new() -> io::Result<Self> {
            Ok(Decompressor(FrameDecoder::new(), std::marker::PhantomData))
        }

        /// Decompresses `stored` into `raw`, and returns the length.
        pub(crate) fn decompress_to_buffer(&mut self, stored: &[u8], raw: &mut [u8]) -> io::Result<usize> {
            self.0.decode_all(stored, raw).map_err(io::Error::other)
        }
    }

    /// A stub compressor that fails on every block.
    #[cfg(not(feature = "zstd"))]
    pub(crate) struct Compressor<'a>(std::marker::PhantomData<&'a ()>);

    #[cfg(not(feature = "zstd"))]
    impl Compressor<'_> {
        pub(crate) fn new(_level: i32) -> io::Result<Self> {
            Ok(Compressor(std::marker::PhantomData))
        }

        pub(crate) fn compress_to_buffer(&mut self, _raw: &[u8], _out: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::new(io::ErrorKind::Unsupported, "compressing with zstd needs the feature `zstd` of aidb"))
        }
    }
}

#[cfg(all(test, feature = "zstd"))]
mod tests {
    use super::*;
    use crate::base::test_scale::scaled;
    use proptest::prelude::*;

    #[test]
    fn the_bound_matches_libzstd() {
        for len in [0, 1, 255, 4096, (128 << 10) - 1, 128 << 10, 1 << 20] {
            assert_eq!(compressed_len_max(len), zstd::zstd_safe::compress_bound(len));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(scaled(24, 256) as u32))]

        #[test]
        fn rust_decoder_reads_libzstd_output(
            words in prop::collection::vec(prop::collection::vec(0u8..9, 0..40), 1..20),
            picks in prop::collection::vec(any::<prop::sample::Index>(), 0..3000),
            level in 1..=19,
            cut: prop::sample::Index,
        ) {
            let raw: Vec<u8> = picks.iter().flat_map(|pick| pick.get(&words).clone()).collect();
            let stored = zstd::bulk::compress(&raw, level).unwrap();
            prop_assert_eq!(content_len(&stored), Some(raw.len()));
            let mut read = vec![0; raw.len()];
            let mut decoder = decoder::Decompressor::new().unwrap();
            prop_assert_eq!(decoder.decompress_to_buffer(&stored, &mut read).unwrap(), raw.len());
            prop_assert_eq!(&read, &raw);
            // A buffer that is too short must cause an error, never a panic.
            if let Some(short_len) = raw.len().checked_sub(1) {
                prop_assert!(decoder.decompress_to_buffer(&stored, &mut read[..short_len]).is_err());
            }
            let truncated = &stored[..cut.index(stored.len())];
            prop_assert!(truncated.is_empty() || decoder.decompress_to_buffer(truncated, &mut read).is_err());
            let _ = content_len(truncated);
        }

        #[test]
        fn the_content_length_matches_libzstd(mut stored in prop::collection::vec(any::<u8>(), 0..20)) {
            let magic = 0xFD2F_B528_u32.to_le_bytes();
            stored.splice(..stored.len().min(4), magic);
            let library = zstd::zstd_safe::get_frame_content_size(&stored).ok().flatten();
            if let Some(len) = library {
                prop_assert_eq!(content_len(&stored).map(|len| len as u64), Some(len));
            }
        }
    }
}
