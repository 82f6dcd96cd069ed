//! Draws the graph of requirements as text, for `wkctl graph` and `wksupervisor graph`.

use wk_proto::supervisor::v1 as pb;

use crate::cli::GraphFormat;
use crate::paint::Paint;

/// Draws the graph. `live`: with the present states.
pub fn draw(graph: &pb::GraphReply, format: GraphFormat, live: bool, paint: Paint) -> String {
    match format {
        GraphFormat::Tree => draw_tree(graph, live, paint),
        GraphFormat::Dot => draw_dot(graph, live),
        GraphFormat::Mermaid => draw_mermaid(graph, live),
    }
}

fn find_node<'a>(graph: &'a pb::GraphReply, name: &str) -> Option<&'a pb::GraphNode> {
    graph.nodes.iter().find(|n| n.daemon == name)
}

/// Requirements that do not follow from another requirement. The others are left out, to keep the tree readable.
fn direct_requirements<'a>(graph: &'a pb::GraphReply, node: &'a pb::GraphNode) -> Vec<&'a pb::GraphNode> {
    let is_implied = |name: &str| node.requires.iter().any(|other| other != name && is_reachable(graph, other, name));
    node.requires.iter().filter(|r| !is_implied(r)).filter_map(|r| find_node(graph, r)).collect()
}

fn is_reachable(graph: &pb::GraphReply, from: &str, to: &str) -> bool {
    find_node(graph, from).is_some_and(|n| n.requires.iter().any(|r| r == to || is_reachable(graph, r, to)))
}

fn label(node: &pb::GraphNode, live: bool) -> String {
    let slots = if node.slots > 1 { format!(" ({}/{})", node.ready, node.slots) } else { String::new() };
    let optional = if node.required { "" } else { " (optional)" };
    if live { format!("{}{slots}{optional} {}", node.daemon, node.state) } else { format!("{}{optional}", node.daemon) }
}

fn colored_label(node: &pb::GraphNode, live: bool, paint: Paint) -> String {
    let text = label(node, live);
    if !live {
        return text;
    }
    let mark = match node.state.as_str() {
        "ready" => "●",
        "failed" | "backoff" | "blocked" | "stuck" => "✗",
        "down" => "○",
        _ => "◐",
    };
    let plain = text.strip_suffix(&node.state).unwrap_or(&text).to_owned();
    format!("{plain}{}", paint.for_state(&node.state, &format!("{mark} {}", node.state)))
}

/// Draws a tree whose roots are the daemons that no other requires. If a daemon appears again, its branches are not
/// repeated.
fn draw_tree(graph: &pb::GraphReply, live: bool, paint: Paint) -> String {
    let mut printer = TreePrinter { graph, live, paint, lines: Vec::new(), drawn: Vec::new() };
    for root in graph.nodes.iter().filter(|n| !graph.nodes.iter().any(|o| o.requires.contains(&n.daemon))) {
        printer.lines.push(colored_label(root, live, paint));
        printer.draw_branches(root, "");
    }
    printer.lines.join("\n")
}

/// A tree that is being drawn.
struct TreePrinter<'a> {
    graph: &'a pb::GraphReply,
    live: bool,
    paint: Paint,
    lines: Vec<String>,
    /// Daemons whose branches are already drawn.
    drawn: Vec<&'a str>,
}

impl<'a> TreePrinter<'a> {
    fn draw_branches(&mut self, parent: &'a pb::GraphNode, indent: &str) {
        let children = direct_requirements(self.graph, parent);
        for (index, child) in children.iter().enumerate() {
            let is_last = index + 1 == children.len();
            let is_drawn = self.drawn.contains(&child.daemon.as_str());
            let ellipsis = if is_drawn && !child.requires.is_empty() { " …" } else { "" };
            let text = colored_label(child, self.live, self.paint);
            self.lines.push(format!("{indent}{}requires {text}{ellipsis}", if is_last { "└─" } else { "├─" }));
            if !is_drawn {
                self.drawn.push(&child.daemon);
                self.draw_branches(child, &format!("{indent}{}", if is_last { "  " } else { "│ " }));
            }
        }
    }
}

fn draw_dot(graph: &pb::GraphReply, live: bool) -> String {
    let mut lines = vec!["digraph wukongim {".to_owned(), "  rankdir=LR;".to_owned()];
    for n in &graph.nodes {
        let style = if n.required { "solid" } else { "dashed" };
        lines.push(format!("  \"{}\" [label=\"{}\", style={style}];", n.daemon, label(n, live)));
    }
    for n in &graph.nodes {
        lines.extend(direct_requirements(graph, n).iter().map(|r| format!("  \"{}\" -> \"{}\";", n.daemon, r.daemon)));
    }
    lines.push("}".into());
    lines.join("\n")
}

fn draw_mermaid(graph: &pb::GraphReply, live: bool) -> String {
    let mut lines = vec!["graph LR".to_owned()];
    lines.extend(graph.nodes.iter().map(|n| format!("  {}[\"{}\"]", mermaid_id(&n.daemon), label(n, live))));
    for n in &graph.nodes {
        lines.extend(
            direct_requirements(graph, n)
                .iter()
                .map(|r| format!("  {} --> {}", mermaid_id(&n.daemon), mermaid_id(&r.daemon))),
        );
    }
    lines.join("\n")
}

fn mermaid_id(name: &str) -> String {
    name.replace(['.', '-'], "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph() -> pb::GraphReply {
        let node = |daemon: &str, requires: &[&str], state: &str| pb::GraphNode {
            daemon: daemon.into(),
            requires: requires.iter().map(|r| (*r).to_owned()).collect(),
            required: daemon != "plugin-host",
            slots: 1,
            ready: u32::from(state == "ready"),
            state: state.into(),
        };
        let nodes = vec![
            node("cluster", &[], "ready"),
            node("gateway", &["cluster"], "backoff"),
            node("api", &["cluster", "gateway"], "waiting"),
            node("plugin-host", &["cluster", "gateway", "api"], "waiting"),
        ];
        pb::GraphReply { nodes }
    }

    #[test]
    fn tree_omits_transitive_requirements() {
        let text = draw(&graph(), GraphFormat::Tree, true, Paint { enabled: false });
        let expected = "plugin-host (optional) ◐ waiting\n└─requires api ◐ waiting\n  └─requires gateway ✗ \
            backoff\n    └─requires cluster ● ready";
        assert_eq!(text, expected);
        assert!(
            draw(&graph(), GraphFormat::Tree, false, Paint { enabled: false })
                .starts_with("plugin-host (optional)\n└─requires api\n")
        );
    }

    #[test]
    fn renders_dot_and_mermaid() {
        let dot = draw(&graph(), GraphFormat::Dot, false, Paint { enabled: false });
        assert!(dot.contains("\"api\" -> \"gateway\";"), "{dot}");
        assert!(!dot.contains("\"api\" -> \"cluster\""), "{dot}");
        let mermaid = draw(&graph(), GraphFormat::Mermaid, false, Paint { enabled: false });
        assert!(mermaid.contains("plugin_host --> api"), "{mermaid}");
    }
}
