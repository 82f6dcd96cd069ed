//! One variable for each `let`, one fact for each assertion, and outside tests no `filter` that ignores its argument.
//! This reads tokens, so it also covers macro bodies.

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const ASSERT_MACROS: [&str; 3] = ["assert", "debug_assert", "prop_assert"];
const TUPLE_LET: &str = "write one `let` for each value of the tuple; for a swap, use `mem::swap`";
const COMBINED_ASSERT: &str = "write one assertion for each side of `&&`";
const FILTER_AS_IF: &str = "write an `if` instead of a `filter` that ignores its argument";
/// Names of the folders and files that hold only tests and their tools.
const TEST_NAMES: [&str; 8] = ["test", "tests", "testkit", "fuzz", "benches", "sim", "send-sim", "examples"];

/// `exempt_dir`: folder whose files must not change.
pub(crate) fn check(sources: &[SourceFile], exempt_dir: &str) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources.iter().filter(|source| !source.path.starts_with(exempt_dir)) {
        let tokens: TokenStream = text.parse().map_err(|err| anyhow::anyhow!("{path}: {err}"))?;
        let mut found = find_problems(tokens.clone());
        if !is_test_file(path) {
            found.extend(find_filters_as_if(without_test_module(tokens)).into_iter().map(|line| (line, FILTER_AS_IF)));
        }
        for (line, advice) in found {
            problems.push(format!("{path}:{line}: {advice}"));
        }
    }
    ensure_no_problems(problems)
}

/// Returns the line and the advice for each.
fn find_problems(stream: TokenStream) -> Vec<(usize, &'static str)> {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let mut problems = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        let rest = &tokens[index + 1..];
        match token {
            TokenTree::Group(group) => problems.extend(find_problems(group.stream())),
            TokenTree::Ident(word) if word == "let" && destructures_tuple_literal(rest) => {
                problems.push((word.span().start().line, TUPLE_LET));
            }
            TokenTree::Ident(word) if ASSERT_MACROS.iter().any(|name| word == name) && asserts_conjunction(rest) => {
                problems.push((word.span().start().line, COMBINED_ASSERT));
            }
            _ => {}
        }
    }
    problems
}

fn is_test_file(path: &str) -> bool {
    let stem = path.strip_suffix(".rs").unwrap_or(path);
    stem.split('/').any(|name| TEST_NAMES.contains(&name)) || stem.ends_with("_test") || stem.ends_with("_tests")
}

/// Returns the tokens of a file up to its first inline module with `#[cfg(test)]`.
fn without_test_module(file: TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = file.into_iter().collect();
    if let Some(start) = (0..tokens.len()).find(|index| starts_test_module(&tokens[*index..])) {
        tokens.truncate(start);
    }
    tokens.into_iter().collect()
}

fn starts_test_module(tokens: &[TokenTree]) -> bool {
    let [hash, TokenTree::Group(attribute), item @ ..] = tokens else { return false };
    if !is_punct(hash, '#') || attribute.stream().to_string().replace(' ', "") != "cfg(test)" {
        return false;
    }
    // Further attributes and the visibility come before the keyword.
    let keyword = item.iter().position(|token| matches!(token, TokenTree::Ident(word) if word != "pub"));
    match keyword.map(|index| &item[index..]) {
        Some([TokenTree::Ident(word), _name, TokenTree::Group(_), ..]) => word == "mod",
        _ => false,
    }
}

/// Returns the line of each call of `filter` with a closure that ignores its argument.
fn find_filters_as_if(stream: TokenStream) -> Vec<usize> {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let mut lines = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        if let [dot, TokenTree::Ident(method), TokenTree::Group(arguments), ..] = &tokens[index..]
            && is_punct(dot, '.')
            && method == "filter"
            && ignores_argument(arguments.stream())
        {
            lines.push(method.span().start().line);
        }
        if let TokenTree::Group(group) = token {
            lines.extend(find_filters_as_if(group.stream()));
        }
    }
    lines
}

fn ignores_argument(closure: TokenStream) -> bool {
    let start: Vec<String> = closure.into_iter().take(3).map(|token| token.to_string()).collect();
    start == ["|", "_", "|"]
}

/// `tokens` follow a `let`.
fn destructures_tuple_literal(tokens: &[TokenTree]) -> bool {
    let (pattern, value, rest) = match tokens {
        [pattern, colon, _, equals, value, rest @ ..] if is_punct(colon, ':') && is_punct(equals, '=') => {
            (pattern, value, rest)
        }
        [pattern, equals, value, rest @ ..] if is_punct(equals, '=') => (pattern, value, rest),
        _ => return false,
    };
    let is_receiver = rest.first().is_some_and(|next| is_punct(next, '.'));
    is_tuple(pattern) && is_tuple(value) && !is_receiver
}

/// `tokens` follow the name of the macro.
fn asserts_conjunction(tokens: &[TokenTree]) -> bool {
    let [_, TokenTree::Group(arguments), ..] = tokens else { return false };
    let condition: Vec<TokenTree> = arguments.stream().into_iter().take_while(|token| !is_punct(token, ',')).collect();
    has_operator(&condition, '&') && !has_operator(&condition, '|')
}

/// Whether the symbol stands twice after an operand. Elsewhere, `&&` is a reference to a reference.
fn has_operator(tokens: &[TokenTree], symbol: char) -> bool {
    tokens.windows(3).any(|window| {
        let [before, TokenTree::Punct(first), second] = window else { return false };
        let is_operand = !matches!(before, TokenTree::Punct(_)) || is_punct(before, '?');
        is_operand && first.as_char() == symbol && first.spacing() == Spacing::Joint && is_punct(second, symbol)
    })
}

fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };
    group.delimiter() == Delimiter::Parenthesis && group.stream().into_iter().any(|token| is_punct(&token, ','))
}

fn is_punct(token: &TokenTree, symbol: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == symbol)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(code: &str) -> Vec<(usize, &'static str)> {
        find_problems(code.parse().unwrap())
    }

    #[test]
    fn finds_tuple_lets() {
        for code in [
            "let (a, b) = (1, 2);",
            "let (a, b): (u8, u8) = (1, 2);",
            "if let (Some(a), Ok(b)) = (x, y) {}",
            "select! { _ = tick => { let (Some(a), b) = (x, y) else { return }; } }",
        ] {
            assert_eq!(problems(code), [(1, TUPLE_LET)], "{code}");
        }
    }

    #[test]
    fn finds_combined_assertions() {
        for code in ["assert!(a && b);", "debug_assert!(a? && (b || c), \"text\");", "prop_assert!(a() && !b)"] {
            assert_eq!(problems(&format!("\n{code}")), [(2, COMBINED_ASSERT)], "{code}");
        }
    }

    fn accepts(path: &str, code: &str) -> bool {
        check(&[SourceFile { path: path.into(), text: code.into() }], "frozen/").is_ok()
    }

    #[test]
    fn finds_filters_that_ignore_their_argument() {
        for code in [
            "fn f() { a.filter(|_| b); }",
            "fn f() { log!(a.map(|c| c.filter(|_| !b))); }",
            "#[cfg(test)] mod tests; fn f() { a.filter(|_| b); }",
            "#[cfg(test)] fn g() {} fn f() { a.filter(|_| b); }",
        ] {
            assert!(!accepts("a/src/latest.rs", code), "{code}");
        }
        for code in ["a.filter(|b| b.c)", "a.filter(|(_, b)| b.c)", "a.map(|_| b)", "// a.filter(|_| b)"] {
            assert!(accepts("a/src/latest.rs", code), "{code}");
        }
    }

    #[test]
    fn accepts_such_filters_in_tests() {
        let code = "fn f() { a.filter(|_| b); }";
        for path in ["a/tests/it/b.rs", "a/src/tests.rs", "a/src/b_tests.rs", "a/testkit/src/b.rs", "a/sim/src/b.rs"] {
            assert!(accepts(path, code), "{path}");
        }
        for header in ["#[cfg(test)] mod tests", "#[cfg(test)] #[expect(x)] pub(crate) mod fakes"] {
            assert!(accepts("a/src/b.rs", &format!("{header} {{ {code} }}")), "{header}");
        }
    }

    #[test]
    fn accepts_single_values_and_facts() {
        for code in [
            "let (tx, rx) = channel();",
            "let key = (a, b);",
            "let (a, b) = (x, y).into();",
            "assert!(a && b || c);",
            "assert!(!(a && b));",
            "assert!(name == &&other);",
            "assert!(items.iter().all(|item| item.a && item.b));",
            "assert!(a, \"{}\", b && c);",
            "// let (a, b) = (1, 2);",
        ] {
            assert_eq!(problems(code), [], "{code}");
        }
    }
}
