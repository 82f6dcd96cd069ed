//! Tests of the cluster daemon at three levels: the state machines alone, a node in the test process, and the real binary.

mod apply;
mod away;
mod browse;
mod changed;
mod client;
mod clock;
mod conversations;
mod crash;
mod edits;
mod full;
mod histories;
mod import;
mod loss;
mod news;
mod node;
mod old;
mod peers;
mod readers;
mod release;
mod replaced;
mod restored;
mod retention;
mod several;
mod start;
mod threads;
mod unhealthy;
