//! Checks the licences of all dependencies.

use crate::rules::ensure_no_problems;
use crate::workspace::Metadata;

const ALLOWED: &[&str] = &[
    "MIT",
    "MIT-0",
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-3-Clause",
    "BSD-2-Clause",
    "ISC",
    "Unicode-3.0",
    "Zlib",
    "CDLA-Permissive-2.0",
];

pub(crate) fn check(metadata: &Metadata) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for package in &metadata.packages {
        let name = format!("{} {}", package.name, package.version);
        match &package.license {
            Some(expression) if is_allowed(expression) => {}
            Some(expression) => problems.push(format!("{name}: {expression} is not on the allow-list")),
            None => problems.push(format!(
                "{name}: no licence expression (file: {})",
                package.license_file.as_deref().unwrap_or("none")
            )),
        }
    }
    ensure_no_problems(problems)
}

/// Whether allowed licences alone can satisfy the expression. `AND` binds stronger than `OR`. The old `/` means `OR`.
fn is_allowed(expression: &str) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let tokens: Vec<&str> = spaced.split_whitespace().collect();
    let mut parser = Parser { tokens: &tokens, position: 0 };
    let allowed = parser.parse_or();
    allowed && parser.position == tokens.len()
}

struct Parser<'a> {
    tokens: &'a [&'a str],
    position: usize,
}

impl Parser<'_> {
    fn eat(&mut self, token: &str) -> bool {
        let found = self.tokens.get(self.position) == Some(&token);
        self.position += usize::from(found);
        found
    }

    fn parse_or(&mut self) -> bool {
        let mut allowed = self.parse_and();
        while self.eat("OR") {
            allowed |= self.parse_and();
        }
        allowed
    }

    fn parse_and(&mut self) -> bool {
        let mut allowed = self.parse_term();
        while self.eat("AND") {
            allowed &= self.parse_term();
        }
        allowed
    }

    fn parse_term(&mut self) -> bool {
        if self.eat("(") {
            let allowed = self.parse_or();
            return self.eat(")") && allowed;
        }
        let Some(name) = self.tokens.get(self.position) else { return false };
        self.position += 1;
        if self.eat("WITH") {
            let full = format!("{name} WITH {}", self.tokens.get(self.position).unwrap_or(&""));
            self.position += 1;
            return ALLOWED.contains(&full.as_str());
        }
        ALLOWED.contains(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evaluates_spdx_expressions() {
        for ok in [
            "MIT",
            "MIT/Apache-2.0",
            "MIT OR Apache-2.0 OR LGPL-2.1-or-later",
            "(Apache-2.0 OR MIT) AND BSD-3-Clause",
            "Apache-2.0 WITH LLVM-exception OR GPL-3.0",
            "Unlicense OR MIT",
        ] {
            assert!(is_allowed(ok), "{ok}");
        }
        for bad in [
            "GPL-3.0",
            "MIT AND GPL-3.0",
            "(MIT",
            "",
            "MIT MIT",
            "LGPL-2.1 OR (MIT AND MPL-2.0)",
            "GPL-2.0 WITH Classpath-exception-2.0",
        ] {
            assert!(!is_allowed(bad), "{bad}");
        }
    }
}
