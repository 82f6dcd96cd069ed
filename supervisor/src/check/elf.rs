//! Checks whether this machine can execute a program, by comparing its header with that of the running program.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Number of bytes to read, enough for the headers of a program and the name of its loader.
const HEADER_BYTES: u64 = 4096;
const PT_INTERP: usize = 3;

/// Checks whether a file can be executed. The error text continues a sentence that begins with the name of the file.
///
/// # Errors
/// The file is not a program, is for another machine, or its loader is missing.
pub(crate) fn check_executable(path: &Path) -> Result<(), String> {
    let program = read_header(path)?;
    let current_exe = read_header(Path::new("/proc/self/exe"))?;
    if program.starts_with(b"#!") {
        return Ok(());
    }
    if !program.starts_with(b"\x7fELF") {
        return Err("is not a program".into());
    }
    // Compare class and byte order, then the machine.
    if program.get(4..6) != current_exe.get(4..6) || program.get(18..20) != current_exe.get(18..20) {
        return Err("is a program for another machine".into());
    }
    match interpreter_path(&program) {
        Some(loader) if !Path::new(&loader).exists() => Err(format!("needs the loader {loader}, which is missing")),
        _ => Ok(()),
    }
}

fn read_header(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEADER_BYTES).read_to_end(&mut bytes));
    read.map(|_| bytes).map_err(|e| format!("cannot be read: {e}"))
}

fn read_le_uint(bytes: &[u8], offset: usize, len: usize) -> Option<usize> {
    Some(bytes.get(offset..)?.get(..len)?.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

/// Path in the segment `PT_INTERP`. `None`: the program is static, 32-bit, or incomplete.
fn interpreter_path(program: &[u8]) -> Option<String> {
    if program.get(4) != Some(&2) {
        return None;
    }
    let phdr_offset = read_le_uint(program, 32, 8)?;
    let phdr_size = read_le_uint(program, 54, 2)?;
    let phdr_count = read_le_uint(program, 56, 2)?;
    let mut segments = (0..phdr_count).map(|index| phdr_offset.saturating_add(index * phdr_size));
    let segment = segments.find(|offset| read_le_uint(program, *offset, 4) == Some(PT_INTERP))?;
    let text = program.get(read_le_uint(program, segment + 8, 8)?..)?.split(|b| *b == 0).next()?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn rejects_non_elf_wrong_arch_and_missing_loader() {
        let current_exe = fs::read("/proc/self/exe").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, bytes).unwrap();
            path
        };
        assert_eq!(check_executable(Path::new("/proc/self/exe")), Ok(()));
        assert_eq!(check_executable(&write("script", b"#!/bin/sh\n")), Ok(()));
        assert_eq!(check_executable(&write("text", b"hello")).unwrap_err(), "is not a program");
        let mut other_arch = current_exe.get(..64).unwrap().to_vec();
        other_arch[18] ^= 0x5a;
        assert_eq!(check_executable(&write("other", &other_arch)).unwrap_err(), "is a program for another machine");
        let interpreter = interpreter_path(&current_exe).unwrap();
        let offset = current_exe.windows(interpreter.len()).position(|w| w == interpreter.as_bytes()).unwrap();
        let mut bad_interpreter = current_exe;
        bad_interpreter[offset + 1] = b'X';
        assert!(check_executable(&write("lost", &bad_interpreter)).unwrap_err().contains("which is missing"));
    }
}
