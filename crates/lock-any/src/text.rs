//! Decodes text files in the encodings that editors commonly use.

/// Decodes UTF-8 or UTF-16, with or without a byte-order mark. Returns `None` if `bytes` is neither.
///
/// Without a mark, UTF-16 and its byte order are detected from the zero byte of the first character, which must be
/// ASCII.
// For the crates that read URLs and passwords from files: it may change with any version.
#[doc(hidden)]
#[must_use]
pub fn text_of(bytes: &[u8]) -> Option<String> {
    let utf16 = |bytes: &[u8], from_bytes: fn([u8; 2]) -> u16| {
        let units: Vec<_> =
            bytes.chunks(2).map(|pair| Some(from_bytes(pair.try_into().ok()?))).collect::<Option<_>>()?;
        String::from_utf16(&units).ok()
    };
    match bytes {
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        [_, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, _, ..] => utf16(bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8(text.to_vec()).ok(),
    }
}
