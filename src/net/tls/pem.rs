//! Finds the blocks of a PEM file. As in Go, any label is allowed, and a damaged block does not
//! hide the others.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The part of a file from a `BEGIN` line to its `END` line.
pub struct Block {
    pub label: String,
    /// Whether a header says that the content is encrypted.
    pub is_encrypted: bool,
    pub der: Vec<u8>,
}

/// A block that cannot be read.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("the PEM block in line {line} {fault}")]
pub struct Damaged {
    line: usize,
    fault: &'static str,
}

/// Returns the blocks of `file` in their order. Text between them is ignored.
pub fn blocks(file: &[u8]) -> impl Iterator<Item = Result<Block, Damaged>> {
    let lines = file.split(|byte| *byte == b'\n').zip(1..).flat_map(|(line, number)| {
        line.split(|byte| *byte == b'\r').map(move |part| (part.trim_ascii_end(), number))
    });
    let mut lines = lines.filter(|(text, _)| !text.is_empty()).peekable();
    std::iter::from_fn(move || {
        let (label, line) = lines.find_map(|(text, number)| Some((begun(text)?, number)))?;
        let end = [b"-----END ", label, b"-----"].concat();
        let (mut encoded, mut is_encrypted) = (Vec::new(), false);
        while let Some((text, _)) = lines.next_if(|(text, _)| begun(text).is_none()) {
            if text.starts_with(&end) {
                let label = String::from_utf8_lossy(label).into_owned();
                return Some(match BASE64.decode(encoded) {
                    Ok(der) => Ok(Block { label, is_encrypted, der }),
                    Err(_) => Err(Damaged { line, fault: "is not base64" }),
                });
            }
            if encoded.is_empty() && text.contains(&b':') {
                is_encrypted |= text.starts_with(b"Proc-Type:") && text.ends_with(b"ENCRYPTED");
            } else {
                encoded.extend(text.iter().filter(|byte| !byte.is_ascii_whitespace()));
            }
        }
        Some(Err(Damaged { line, fault: "has no END line with its label" }))
    })
}

/// Returns the label of a `BEGIN` line.
fn begun(line: &[u8]) -> Option<&[u8]> {
    line.strip_prefix(b"-----BEGIN ")?.strip_suffix(b"-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_block_is_read_or_named_as_damaged() {
        let (begin, end) = ("-----BEGIN A B-----", "-----END A B-----");
        let whole = format!("{begin}\naGk=\n{end}\n");
        let cut = |line| format!("the PEM block in line {line} has no END line with its label");
        for (file, wanted) in [
            (format!("text\n{whole}more text\n{whole}"), "hi; hi".to_owned()),
            (format!("{begin} \r\n aG\tk=\r\n\r\n{end}"), "hi".to_owned()),
            (format!("{begin}\nComment: made here\n\naGk=\n{end}\n"), "hi".to_owned()),
            (format!("{whole}{begin}\naG"), format!("hi; {}", cut(4))),
            (format!("{begin}\naG\n{whole}"), format!("{}; hi", cut(1))),
            (format!("{begin}\naGk=\n-----END A-----\n"), cut(1)),
            (
                format!("{begin}\n!\n{end}\n{whole}"),
                "the PEM block in line 1 is not base64; hi".into(),
            ),
            // Whoever has commented a CA out no longer trusts it.
            (format!("#{whole} {whole}"), String::new()),
        ] {
            let shown = blocks(file.as_bytes()).map(|block| match block {
                Ok(block) => String::from_utf8(block.der).unwrap(),
                Err(damaged) => damaged.to_string(),
            });
            assert_eq!(Vec::from_iter(shown).join("; "), wanted, "{file}");
        }
    }
}
