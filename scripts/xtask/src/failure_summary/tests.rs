use super::*;

#[test]
fn summary_keeps_assertion_and_drops_backtrace() {
    let output = "    Starting 3 tests across 1 binary
        FAIL [   0.010s] (1/3) a b
  stdout ───

    running 1 test
    test b ... FAILED

    failures:

    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 2 filtered out; finished in 0.00s

  stderr ───
    thread 'b' (12) panicked at src/a.rs:7:5:
    assertion `left == right` failed: in order
    stack backtrace:
       0: __rustc::rust_begin_unwind
                 at /rustc/1/library/std/src/panicking.rs:689:5
    note: Some details are omitted, run with `RUST_BACKTRACE=full` for a verbose backtrace.

        PASS [   0.010s] (2/3) a c
  TRY 1 FAIL [   0.010s] (───) a d
  stderr ───
    Error: no answer

    Caused by:
        0: the socket

    Stack backtrace:
       0: anyhow::error

  TRY 2 PASS [   0.010s] (3/3) a d
────────────
     Summary [   0.030s] 3 tests run: 2 passed (1 flaky), 1 failed, 0 skipped
   FLAKY 2/2 [   0.010s] (3/3) a d
        FAIL [   0.010s] (1/3) a b
error: test run failed
";
    assert_eq!(
        summarize(output),
        "        FAIL [   0.010s] (1/3) a b
    thread 'b' (12) panicked at src/a.rs:7:5:
    assertion `left == right` failed: in order

  TRY 1 FAIL [   0.010s] (───) a d
    Error: no answer
    Caused by:
        0: the socket"
    );
}

#[test]
fn long_output_is_abbreviated() {
    let node_log: String = (0..500).map(|n| format!("line {n}\n")).collect();
    let passed = "  Summary [1s] 1 test run: 1 passed\n  Starting 1 test\n";
    let summary = summarize(&format!(
        "{passed} FAIL [1s] kills\nError: repeat with: this\n{node_log}VIOLATION: not delivered\n PASS [1s] next\n"
    ));
    assert!(summary.starts_with(" FAIL [1s] kills\nError: repeat with: this\nline 0\n"), "{summary}");
    assert!(summary.ends_with("line 499\nVIOLATION: not delivered"), "{summary}");
    assert_eq!(summary.lines().count(), HEAD_LINES + 1 + TAIL_LINES, "{summary}");
}

#[test]
fn summarizes_check_and_page_failures() {
    let checks = "  ...   format\n  ok    format (1.0 s)\n  ...   layers\n  FAIL  layers (0.1 s)\n\
        a uses b\n  ...   metrics\n  ok    metrics (0.1 s)\nerror: 1 of 3 checks failed: layers\n";
    assert_eq!(summarize(checks), "  FAIL  layers (0.1 s)\na uses b");
    let pages = "✖ a page (5 ms)\n✔ another (1 ms)\n\n✖ failing tests:\n\ntest at pages/a.test.mjs:5:1\n\
        ✖ a page (5 ms)\n  AssertionError: this\n      at TestContext (a.mjs:1:1)\n";
    assert_eq!(summarize(pages), "test at pages/a.test.mjs:5:1\n✖ a page (5 ms)\n  AssertionError: this");
}

#[test]
fn falls_back_to_compiler_error_or_tail() {
    assert_eq!(
        summarize("   Compiling a\nerror[E0308]: mismatched types\n --> a.rs:1:1\n"),
        "error[E0308]: mismatched types\n --> a.rs:1:1"
    );
    let log: String = (0..99).map(|n| format!("line {n}\n")).collect();
    let end = summarize(&format!("{log}error: it failed\n"));
    assert!(end.starts_with("line 86\n"), "{end}");
    assert!(end.ends_with("line 98\nerror: it failed"), "{end}");
    assert_eq!(summarize(""), "");
    let many = (0..30).map(|n| format!("  FAIL  {n}\n")).collect::<String>();
    assert!(summarize(&many).ends_with("  FAIL  19\n\n... and 10 more"));
}

#[test]
fn filter_names_the_failed_tests_of_all_runs() {
    let output = "    Starting 4 tests across 2 binaries
  TRY 1 FAIL [   0.010s] (───) a::it flaky
     Summary [   0.030s] 4 tests run: 2 passed (1 flaky), 2 failed, 0 skipped
   FLAKY 2/2 [   0.010s] (1/4) a::it flaky
  TRY 2 FAIL [   0.010s] (2/4) a::it module::failed
     SIGKILL [   0.010s] (3/4) a killed
error: test run failed
    Starting 1 test across 1 binary
     Summary [   0.030s] 1 test run: 1 passed, 0 skipped
";
    assert_eq!(
        failed_tests_filter(output),
        "binary_id(=a::it) & test(=module::failed) | binary_id(=a) & test(=killed)"
    );
    assert_eq!(failed_tests_filter(&format!("{output}    Starting 1 test across 1 binary\n")), "");
    assert_eq!(failed_tests_filter(&format!("{output}warning: 1/2 tests were not run due to signal\n")), "");
}
