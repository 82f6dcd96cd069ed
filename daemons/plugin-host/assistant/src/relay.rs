//! Passes the words of an answer on at a limited rate, and enforces the timeouts of the endpoint.

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::failure::Failure;
use crate::limits::{
    ANSWER_TIMEOUT, FIRST_WORD_TIMEOUT, PAUSE_TIMEOUT, PIECE_INTERVAL, REASONING_PAUSE_TIMEOUT, REASONING_TIMEOUT,
};

/// Text from the endpoint, or the reason why there will be no more. An empty text: the model is reasoning.
pub(crate) type Piece = Result<String, Failure>;

/// Receiver of an answer.
pub(crate) trait Output {
    /// Appends text. Returns false if the answer is no longer wanted.
    async fn write(&mut self, text: &str) -> Result<bool, Failure>;
}

/// Writes the pieces until their channel is closed. The first word is written at once, and later ones are combined.
pub(crate) async fn relay(mut piece_rx: mpsc::Receiver<Piece>, output: &mut impl Output) -> Result<(), Failure> {
    // Each timer is its start and its timeout.
    let mut total = (Instant::now(), REASONING_TIMEOUT);
    let mut silence = (Instant::now(), FIRST_WORD_TIMEOUT);
    let mut has_written = false;
    loop {
        let end_deadline = total.0 + total.1;
        let piece = timeout_at((silence.0 + silence.1).min(end_deadline), piece_rx.recv()).await;
        if Instant::now() >= end_deadline {
            return Err(Failure::NoEnd(total.1));
        }
        let piece = piece.map_err(|_| Failure::Silence(silence.1))?;
        let Some(mut text) = piece.transpose()? else { return Ok(()) };
        let rest = std::iter::from_fn(|| piece_rx.try_recv().ok()).try_for_each(|piece| {
            text.push_str(&piece?);
            Ok::<(), Failure>(())
        });
        let now = Instant::now();
        if text.is_empty() {
            silence = if has_written { (silence.0, REASONING_PAUSE_TIMEOUT) } else { (now, FIRST_WORD_TIMEOUT) };
        } else {
            if !output.write(&text).await? {
                return Ok(());
            }
            if !std::mem::replace(&mut has_written, true) {
                total = (now, ANSWER_TIMEOUT);
            }
            silence = (now, PAUSE_TIMEOUT);
            sleep_until(now + PIECE_INTERVAL).await;
        }
        rest?;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Records each text with the time since the start, in ms.
    struct Recorder(Instant, Vec<(u128, String)>);

    impl Output for Recorder {
        async fn write(&mut self, text: &str) -> Result<bool, Failure> {
            self.1.push((self.0.elapsed().as_millis(), text.to_owned()));
            Ok(text != "unwanted")
        }
    }

    /// Relays pieces, each of which comes after a delay in ms. Returns the result, its time, and what was written.
    async fn run(pieces: Vec<(u64, Piece)>) -> (Result<(), Failure>, Duration, Vec<(u128, String)>) {
        let (piece_tx, piece_rx) = mpsc::channel(64);
        let endpoint = tokio::spawn(async move {
            for (delay_ms, piece) in pieces {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                piece_tx.send(piece).await.ok();
            }
        });
        let mut recorder = Recorder(Instant::now(), Vec::new());
        let result = relay(piece_rx, &mut recorder).await;
        endpoint.abort();
        (result, recorder.0.elapsed(), recorder.1)
    }

    fn word(delay_ms: u64, text: &str) -> (u64, Piece) {
        (delay_ms, Ok(text.to_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn writes_the_first_word_at_once_and_combines_later_ones() {
        let (result, _, written) = run(vec![word(500, "a"), word(30, "b"), word(30, "c"), word(400, "d")]).await;
        assert_eq!((result, written), (Ok(()), vec![(500, "a".into()), (600, "bc".into()), (960, "d".into())]));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_the_words_before_a_failure() {
        let (result, _, written) = run(vec![word(0, "a"), word(10, "b"), (10, Err(Failure::LineTooLong))]).await;
        assert_eq!((result, written), (Err(Failure::LineTooLong), vec![(0, "a".into()), (100, "b".into())]));
    }

    #[tokio::test(start_paused = true)]
    async fn stops_when_the_answer_is_not_wanted() {
        let (result, _, written) = run(vec![word(0, "unwanted"), word(10, "b")]).await;
        assert_eq!((result, written.len()), (Ok(()), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_and_endless_endpoints_time_out() {
        let (result, elapsed, _) = run(vec![word(121_000, "a")]).await;
        assert_eq!((result, elapsed), (Err(Failure::Silence(FIRST_WORD_TIMEOUT)), FIRST_WORD_TIMEOUT));
        let (result, elapsed, _) = run(vec![word(119_000, "a"), word(31_000, "b")]).await;
        assert_eq!((result, elapsed), (Err(Failure::Silence(PAUSE_TIMEOUT)), Duration::from_secs(119) + PAUSE_TIMEOUT));
        let (result, elapsed, _) = run(vec![word(29_000, "a"); 20]).await;
        assert_eq!((result, elapsed), (Err(Failure::NoEnd(ANSWER_TIMEOUT)), Duration::from_secs(29) + ANSWER_TIMEOUT));
        let (result, elapsed, _) = run(vec![word(40, "a"); 10_000]).await;
        assert_eq!((result, elapsed.as_secs()), (Err(Failure::NoEnd(ANSWER_TIMEOUT)), ANSWER_TIMEOUT.as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn reasoning_counts_as_progress_up_to_a_limit() {
        let reasoning = |count| vec![word(200, ""); count];
        let (result, _, written) =
            run([reasoning(650), vec![word(0, "a")], reasoning(200), vec![word(0, "b")]].concat()).await;
        assert_eq!((result, written), (Ok(()), vec![(130_000, "a".into()), (170_000, "b".into())]));
        let (result, elapsed, _) = run(reasoning(10_000)).await;
        assert_eq!((result, elapsed), (Err(Failure::NoEnd(REASONING_TIMEOUT)), REASONING_TIMEOUT));
    }
}
