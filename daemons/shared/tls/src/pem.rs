//! Tolerant PEM parser: accepts any line ending, text around the sections, indentation, and UTF-16. No I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};

/// The file has no usable section of the wanted kind.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lack {
    /// The file has another format: `der` or `pkcs12`, as `openssl` names them.
    Format(&'static str),
    /// The key is encrypted with a password.
    Encrypted,
    /// A section has no end, or is not valid base64.
    Damaged,
    /// Labels of the sections that were found instead. Empty: there are none.
    Sections(Vec<String>),
}

/// A PEM section.
struct Section<'a> {
    label: &'a str,
    /// Text between the BEGIN line and the END line. `None`: the END line is missing.
    body: Option<&'a str>,
}

/// Returns all certificates in a file, in the order in which they appear.
pub(crate) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, Lack> {
    let text = text(bytes)?;
    let sections = sections(&text);
    let found = sections.iter().filter(|section| section.label == "CERTIFICATE");
    let found: Vec<_> = found.map(|section| section.decode().map(CertificateDer::from)).collect::<Result<_, _>>()?;
    if found.is_empty() { Err(others(&sections)) } else { Ok(found) }
}

/// The first private key of a file.
pub(crate) fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, Lack> {
    let text = text(bytes)?;
    let sections = sections(&text);
    let section = sections.iter().find(|section| section.label.ends_with("PRIVATE KEY")).ok_or_else(|| others(&sections))?;
    // PKCS #8 has the word "ENCRYPTED" in the label. Older formats have it in a header line of the body.
    if section.label.starts_with("ENCRYPTED") || section.body.is_some_and(|body| body.contains("ENCRYPTED")) {
        return Err(Lack::Encrypted);
    }
    let der = section.decode()?;
    match section.label {
        "PRIVATE KEY" => Ok(PrivatePkcs8KeyDer::from(der).into()),
        "RSA PRIVATE KEY" => Ok(PrivatePkcs1KeyDer::from(der).into()),
        "EC PRIVATE KEY" => Ok(PrivateSec1KeyDer::from(der).into()),
        _ => Err(others(&sections)),
    }
}

impl Section<'_> {
    fn decode(&self) -> Result<Vec<u8>, Lack> {
        let body: String = self.body.ok_or(Lack::Damaged)?.split_whitespace().collect();
        STANDARD.decode(body).ok().filter(|der| !der.is_empty()).ok_or(Lack::Damaged)
    }
}

fn others(sections: &[Section<'_>]) -> Lack {
    Lack::Sections(sections.iter().map(|section| section.label.to_owned()).collect())
}

fn sections(text: &str) -> Vec<Section<'_>> {
    let (mut rest, mut found) = (text, Vec::new());
    while let Some((label, after)) = rest.split_once("-----BEGIN ").and_then(|(_, begun)| begun.split_once("-----")) {
        let (body, tail) = match after.split_once(&format!("-----END {label}-----")) {
            Some((body, tail)) => (Some(body), tail),
            None => (None, after),
        };
        found.push(Section { label, body });
        rest = tail;
    }
    found
}

fn text(bytes: &[u8]) -> Result<String, Lack> {
    let wide = |rest: &[u8], read: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = rest.as_chunks::<2>().0.iter().map(|unit| read(*unit)).collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => Ok(wide(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => Ok(wide(rest, u16::from_be_bytes)),
        // A PKCS #12 file begins with a DER sequence that has a two-byte length, followed by the version number 3.
        [0x30, 0x82, _, _, 2, 1, 3, ..] => Err(Lack::Format("pkcs12")),
        [0x30, 0x81 | 0x82, ..] => Err(Lack::Format("der")),
        _ => Ok(String::from_utf8_lossy(bytes).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nAAEC\nAwQF\n-----END PRIVATE KEY-----\n";

    #[test]
    fn text_around_and_between_does_not_matter() {
        let der = |text: &[u8]| key(text).map(|key| key.secret_der().to_vec());
        let wide: Vec<u8> = [0xff, 0xfe].into_iter().chain(KEY.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        let variants = [
            KEY.to_owned(),
            KEY.replace('\n', "\r\n"),
            KEY.replace('\n', "\r"),
            format!("\u{feff}Bag Attributes\n  localKeyID: 01\n\n{KEY}\n\n"),
            KEY.lines().map(|line| format!("    {line}  \n\n")).collect(),
            format!("-----BEGIN EC PARAMETERS-----\nBggq\n-----END EC PARAMETERS-----\n{KEY}"),
        ];
        for text in variants.iter().map(String::as_bytes).chain([wide.as_slice()]) {
            assert_eq!(der(text).as_deref(), Ok(&[0, 1, 2, 3, 4, 5][..]), "{}", String::from_utf8_lossy(text));
        }
    }

    #[test]
    fn what_is_there_instead_is_named() {
        assert_eq!(certificates(KEY.as_bytes()), Err(Lack::Sections(vec!["PRIVATE KEY".into()])));
        assert_eq!(certificates(b""), Err(Lack::Sections(Vec::new())));
        assert_eq!(key(&[0x30, 0x82, 4, 1, 2, 1, 0]).unwrap_err(), Lack::Format("der"));
        assert_eq!(key(&[0x30, 0x82, 4, 1, 2, 1, 3]).unwrap_err(), Lack::Format("pkcs12"));
        assert_eq!(key(KEY.replace("PRIVATE", "ENCRYPTED PRIVATE").as_bytes()).unwrap_err(), Lack::Encrypted);
        let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES\n\nAAEC\n-----END RSA PRIVATE KEY-----";
        assert_eq!(key(old.as_bytes()).unwrap_err(), Lack::Encrypted);
        for torn in [KEY.replace("-----END", "--"), KEY.replace("AwQF", "Aw!F"), KEY.replace("AAEC\nAwQF\n", "")] {
            assert_eq!(key(torn.as_bytes()).unwrap_err(), Lack::Damaged, "{torn}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_answered(bytes in prop::collection::vec(any::<u8>(), 0..200), cut in 0..KEY.len()) {
            let text = [&KEY.as_bytes()[..cut], &bytes, &KEY.as_bytes()[cut..]].concat();
            drop((certificates(&bytes), key(&bytes), certificates(&text), key(&text)));
        }
    }
}
