//! Which calls are traced: those of a caller whose trace is sampled, and of the others a share.

use super::otlp::{SpanId, TraceId};

/// The content of a caller's header `traceparent` (W3C Trace Context).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Parent {
    pub trace_id: TraceId,
    pub span_id: SpanId,
    pub sampled: bool,
}

impl Parent {
    /// Reads the header; `None` if it is not valid. The call then begins a trace of its own.
    pub fn parse(header: &str) -> Option<Self> {
        let mut parts = header.split('-');
        let version: [u8; 1] = hex(parts.next()?)?;
        let parent = Parent {
            trace_id: hex(parts.next()?)?,
            span_id: hex(parts.next()?)?,
            sampled: hex::<1>(parts.next()?)?[0] & 1 == 1,
        };
        // Later versions may have more parts.
        let fits = version[0] != 0xff && (version[0] != 0 || parts.next().is_none());
        (fits && parent.trace_id != [0; 16] && parent.span_id != [0; 8]).then_some(parent)
    }
}

/// The bytes that `text` names in lower case.
fn hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    if text.len() != 2 * N {
        return None;
    }
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
        *byte = (digit(pair[0])? << 4) | digit(pair[1])?;
    }
    Some(bytes)
}

/// Picks calls without a caller's trace.
#[derive(Clone, Copy, Debug)]
pub struct Sampler {
    per_million: u64,
}

impl Sampler {
    /// A sampler that picks so many of a million calls.
    pub fn new(per_million: u64) -> Self {
        Sampler { per_million }
    }

    /// The ID of a new trace, if the call is picked.
    pub fn root(self) -> Option<TraceId> {
        if self.per_million == 0 || fastrand::u64(..1_000_000) >= self.per_million {
            return None;
        }
        Some(fastrand::u128(1..).to_be_bytes())
    }
}

/// The ID of a new span.
pub fn span_id() -> SpanId {
    fastrand::u64(1..).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_header_names_its_trace() {
        let parent = Parent::parse(VALID).expect("valid");
        assert_eq!(parent.trace_id[..2], [0x0a, 0xf7]);
        assert_eq!(parent.span_id[7], 0x31);
        assert!(parent.sampled);
        assert!(!Parent::parse(&VALID.replace("-01", "-00")).expect("valid").sampled);
        // Other flags say nothing here, and a later version may say more.
        assert!(Parent::parse(&VALID.replace("-01", "-ff")).expect("valid").sampled);
        assert!(Parent::parse(&format!("cc{}-more", &VALID[2..])).is_some());
    }

    #[test]
    fn other_headers_name_none() {
        let zeros = |count: usize| "0".repeat(count);
        for header in [
            String::new(),
            "00".into(),
            format!("{VALID}-more"),
            format!("ff{}", &VALID[2..]),
            VALID.to_uppercase(),
            VALID[..VALID.len() - 1].into(),
            format!("00-{}-b7ad6b7169203331-01", zeros(32)),
            format!("00-0af7651916cd43dd8448eb211c80319c-{}-01", zeros(16)),
            "00-é".into(),
        ] {
            assert_eq!(Parent::parse(&header), None, "{header}");
        }
    }

    #[test]
    fn a_share_of_the_other_calls_is_picked() {
        fastrand::seed(7);
        let picked = |per_million| {
            let sampler = Sampler::new(per_million);
            (0..10_000).filter(|_| sampler.root().is_some()).count()
        };
        assert_eq!((picked(0), picked(1_000_000)), (0, 10_000));
        assert!((2_000..3_000).contains(&picked(250_000)));
    }
}
