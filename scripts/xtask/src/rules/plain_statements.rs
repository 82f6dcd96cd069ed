//! One variable for each `let`, and one fact for each assertion. This reads tokens, so it also covers macro bodies.

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use crate::rules::ensure_no_problems;
use crate::workspace::SourceFile;

const ASSERT_MACROS: [&str; 3] = ["assert", "debug_assert", "prop_assert"];
const TUPLE_LET: &str = "write one `let` for each value of the tuple; for a swap, use `mem::swap`";
const COMBINED_ASSERT: &str = "write one assertion for each side of `&&`";

/// `exempt_dir`: folder whose files must not change.
pub(crate) fn check(sources: &[SourceFile], exempt_dir: &str) -> anyhow::Result<()> {
    let mut problems = Vec::new();
    for SourceFile { path, text } in sources.iter().filter(|source| !source.path.starts_with(exempt_dir)) {
        let tokens = text.parse().map_err(|err| anyhow::anyhow!("{path}: {err}"))?;
        for (line, advice) in find_problems(tokens) {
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
