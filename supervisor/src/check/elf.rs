//! Checks whether this machine can execute a program, by comparing its header with that of the running program.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Number of bytes to read, enough for the headers of a program and the name of its loader.
const HEAD: u64 = 4096;
const PT_INTERP: usize = 3;

/// Checks whether a file can be executed. The error text continues a sentence that begins with the name of the file.
///
/// # Errors
/// The file is not a program, is for another machine, or its loader is missing.
pub(super) fn examine(path: &Path) -> Result<(), String> {
    let (program, own) = (head(path)?, head(Path::new("/proc/self/exe"))?);
    if program.starts_with(b"#!") {
        return Ok(());
    }
    if !program.starts_with(b"\x7fELF") {
        return Err("is not a program".into());
    }
    // Compare class and byte order, then the machine.
    if program.get(4..6) != own.get(4..6) || program.get(18..20) != own.get(18..20) {
        return Err("is a program for another machine".into());
    }
    match loader(&program) {
        Some(loader) if !Path::new(&loader).exists() => Err(format!("needs the loader {loader}, which is missing")),
        _ => Ok(()),
    }
}

fn head(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEAD).read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|e| format!("cannot be read: {e}"))
}

fn number(bytes: &[u8], at: usize, len: usize) -> Option<usize> {
    Some(bytes.get(at..)?.get(..len)?.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

/// Path in the segment `PT_INTERP`. `None`: the program is static, 32-bit, or incomplete.
fn loader(program: &[u8]) -> Option<String> {
    if program.get(4) != Some(&2) {
        return None;
    }
    let table = number(program, 32, 8)?;
    let size = number(program, 54, 2)?;
    let count = number(program, 56, 2)?;
    let mut segments = (0..count).map(|index| table.saturating_add(index * size));
    let segment = segments.find(|at| number(program, *at, 4) == Some(PT_INTERP))?;
    let text = program.get(number(program, segment + 8, 8)?..)?.split(|b| *b == 0).next()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn tells_programs_from_others() {
        let own = fs::read("/proc/self/exe").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, bytes).unwrap();
            path
        };
        assert_eq!(examine(Path::new("/proc/self/exe")), Ok(()));
        assert_eq!(examine(&write("script", b"#!/bin/sh\n")), Ok(()));
        assert_eq!(examine(&write("text", b"hello")).unwrap_err(), "is not a program");
        let mut other = own.get(..64).unwrap().to_vec();
        other[18] ^= 0x5a;
        assert_eq!(examine(&write("other", &other)).unwrap_err(), "is a program for another machine");
        let old = loader(&own).unwrap();
        let at = own.windows(old.len()).position(|w| w == old.as_bytes()).unwrap();
        let mut lost = own;
        lost[at + 1] = b'X';
        assert!(examine(&write("lost", &lost)).unwrap_err().contains("which is missing"));
    }
}
