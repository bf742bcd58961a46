//! A strict DER parser, which rejects non-canonical encodings instead of repairing them.

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;

/// Returns the context-specific tag `[number]` of a primitive element.
pub(super) const fn numbered(number: u8) -> u8 {
    0x80 | number
}

/// Returns the context-specific tag `[number]` of a constructed element.
pub(super) const fn numbered_parts(number: u8) -> u8 {
    0xa0 | number
}

/// The bytes that are left to read.
#[derive(Clone, Copy)]
pub(super) struct Der<'a>(pub(super) &'a [u8]);

/// A DER element.
#[derive(Clone, Copy)]
pub(super) struct Element<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
    /// The content with its tag and length.
    pub(super) whole: &'a [u8],
}

impl<'a> Der<'a> {
    pub(super) fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Consumes the next element. Returns `None`, and consumes nothing, if it is missing or
    /// malformed.
    pub(super) fn any(&mut self) -> Option<Element<'a>> {
        let (&tag, rest) = self.0.split_first()?;
        // Certificates do not use multi-byte tags.
        if tag & 0x1f == 0x1f {
            return None;
        }
        let (&first, rest) = rest.split_first()?;
        let (length, rest) = match first {
            ..=0x7f => (usize::from(first), rest),
            0x81..=0x83 => {
                let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                let length = bytes.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
                // Only the shortest form of a length is valid.
                if length < 0x80 || bytes[0] == 0 {
                    return None;
                }
                (length, rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        let whole = &self.0[..self.0.len() - rest.len()];
        self.0 = rest;
        Some(Element { tag, content, whole })
    }

    /// Consumes the next element if it has this tag.
    pub(super) fn element(&mut self, tag: u8) -> Option<Element<'a>> {
        let mut ahead = *self;
        let found = ahead.any().filter(|element| element.tag == tag)?;
        *self = ahead;
        Some(found)
    }

    /// Consumes the next element if it has this tag, and returns its content. A malformed element
    /// looks like an absent one, so after an optional element the caller has to check that no bytes
    /// are left.
    pub(super) fn take(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.element(tag).map(|element| element.content)
    }

    /// Consumes a BIT STRING that has no unused bits, and returns its bytes.
    pub(super) fn bytes_of_bits(&mut self) -> Option<&'a [u8]> {
        self.take(BIT_STRING)?.strip_prefix(&[0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_taken_whole_or_not_at_all() {
        let mut der = Der(&[INTEGER, 1, 7, BOOLEAN, 0, OID, 2, 1]);
        assert!(der.take(BOOLEAN).is_none());
        assert_eq!(der.take(INTEGER), Some(&[7][..]));
        assert_eq!(der.element(BOOLEAN).unwrap().whole, [BOOLEAN, 0]);
        assert!(der.any().is_none(), "one byte is missing");
        assert_eq!(der.0, [OID, 2, 1]);
        assert_eq!(Der(&[BIT_STRING, 2, 0, 5]).bytes_of_bits(), Some(&[5][..]));
        assert_eq!(Der(&[BIT_STRING, 2, 1, 4]).bytes_of_bits(), None);
    }

    #[test]
    fn a_length_has_one_form() {
        let long = |head: &[u8], length: usize| [head, &vec![0; length]].concat();
        assert_eq!(Der(&long(&[OCTET_STRING, 0x81, 0x80], 128)).any().unwrap().content.len(), 128);
        assert_eq!(Der(&long(&[OCTET_STRING, 0x82, 1, 0], 256)).any().unwrap().content.len(), 256);
        for bad in [
            long(&[OCTET_STRING, 0x81, 0x7f], 127),
            long(&[OCTET_STRING, 0x82, 0, 0x80], 128),
            long(&[OCTET_STRING, 0x80], 2),
            long(&[OCTET_STRING, 0x84, 0, 0, 0, 1], 1),
            long(&[0x1f, 1], 1),
            vec![OCTET_STRING, 0x82, 1],
        ] {
            assert!(Der(&bad).any().is_none(), "{:?}", &bad[..3]);
        }
    }
}
