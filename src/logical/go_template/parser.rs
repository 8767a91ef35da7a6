//! Parser of templates, by recursive descent.

use super::{Node, Operand, Pipeline, Value, functions};

/// Maximum nesting of branches and parentheses. It protects the stack.
const MAX_DEPTH: usize = 32;

pub(super) fn parse(text: &str) -> Result<Vec<Node<'_>>, String> {
    match (Parser { rest: text }).nodes(0)? {
        (nodes, None) => Ok(nodes),
        (_, Some(keyword)) => Err(format!("unexpected {{{{{keyword}}}}}")),
    }
}

#[derive(Clone, Copy)]
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    /// Parses up to the end of the text, or up to the keyword `else` or `end`, which it returns.
    fn nodes(&mut self, depth: usize) -> Result<(Vec<Node<'a>>, Option<&'a str>), String> {
        let mut nodes = Vec::new();
        while let Some((text, action)) = self.rest.split_once("{{") {
            let trimmed = action.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace));
            nodes.push(Node::Text(if trimmed.is_some() { text.trim_end() } else { text }));
            self.rest = trimmed.unwrap_or(action);
            let start = self.rest;
            match self.word() {
                keyword @ ("else" | "end") => return Ok((nodes, Some(keyword))),
                keyword @ ("if" | "with") => nodes.push(self.branch(keyword == "with", depth + 1)?),
                keyword @ ("range" | "define" | "template" | "block") => {
                    return Err(format!("{{{{{keyword}}}}} is not supported"));
                }
                "" if self.eat("/*") => {
                    self.rest = self.rest.split_once("*/").ok_or("unclosed comment")?.1;
                    self.close()?;
                }
                _ => {
                    self.rest = start;
                    let pipeline = self.pipeline(depth)?;
                    nodes.push(Node::Action(self.since(start), pipeline));
                    self.close()?;
                }
            }
        }
        nodes.push(Node::Text(std::mem::take(&mut self.rest)));
        Ok((nodes, None))
    }

    fn branch(&mut self, is_with: bool, depth: usize) -> Result<Node<'a>, String> {
        let condition = self.pipeline(depth)?;
        self.close()?;
        let (then, mut end) = self.nodes(depth)?;
        let mut otherwise = Vec::new();
        if end == Some("else") {
            if self.eat(if is_with { "with" } else { "if" }) {
                otherwise.push(self.branch(is_with, depth + 1)?);
                return Ok(Node::Branch { is_with, condition, then, otherwise });
            }
            self.close()?;
            (otherwise, end) = self.nodes(depth)?;
        }
        if end != Some("end") {
            return Err("unexpected EOF".to_owned());
        }
        self.close()?;
        Ok(Node::Branch { is_with, condition, then, otherwise })
    }

    fn pipeline(&mut self, depth: usize) -> Result<Pipeline<'a>, String> {
        if depth > MAX_DEPTH {
            return Err("max expression depth exceeded".to_owned());
        }
        let mut pipeline = Pipeline { target: None, commands: Vec::new() };
        let mut ahead = *self;
        let (name, declares) = (ahead.word(), ahead.eat(":="));
        if name.starts_with('$') && (declares || ahead.eat("=")) {
            (pipeline.target, *self) = (Some((name, declares)), ahead);
        }
        loop {
            let (start, mut operands) = (self.rest, Vec::new());
            while !["|", ")", "}}", "-}}"].iter().any(|end| self.rest.trim_start().starts_with(end)) {
                operands.push(self.operand(depth)?);
            }
            if operands.is_empty() {
                return Err("missing value for command".to_owned());
            }
            pipeline.commands.push((self.since(start), operands));
            if !self.eat("|") {
                return Ok(pipeline);
            }
        }
    }

    fn operand(&mut self, depth: usize) -> Result<Operand<'a>, String> {
        if self.eat("(") {
            let group = Operand::Group(self.pipeline(depth + 1)?);
            return if self.eat(")") { Ok(group) } else { Err("unclosed left paren".to_owned()) };
        }
        if self.rest.starts_with(['"', '`']) {
            return Ok(Operand::Constant(Value::Text(self.quoted().ok_or("unterminated quoted string")?)));
        }
        let word = self.word();
        if let Ok(value) = word.parse().map(Value::Number).or_else(|_| word.parse().map(Value::Bool)) {
            return Ok(Operand::Constant(value));
        }
        match word.split_once('.') {
            Some(("" | "$", name)) if !name.is_empty() => Ok(Operand::Field(name)),
            _ if word == "." || word.starts_with('$') => Ok(Operand::Variable(word)),
            _ if functions::exists(word) => Ok(Operand::Function(word)),
            _ if word.is_empty() => Err(self.unexpected()),
            _ => Err(format!("function {word:?} not defined")),
        }
    }

    /// Parses a string. It knows the escape sequences that Go shares with JSON.
    fn quoted(&mut self) -> Option<String> {
        if self.eat("`") {
            let (text, rest) = self.rest.split_once('`')?;
            self.rest = rest;
            return Some(text.to_owned());
        }
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = self.rest.get(strings.byte_offset()..)?;
        Some(text)
    }

    fn close(&mut self) -> Result<(), String> {
        if self.eat("-}}") {
            self.rest = self.rest.trim_start();
        } else if !self.eat("}}") {
            return Err(self.unexpected());
        }
        Ok(())
    }

    fn unexpected(&self) -> String {
        let next = self.rest.chars().next();
        next.map_or_else(|| "unclosed action".to_owned(), |next| format!("unexpected \"{next}\" in operand"))
    }

    fn word(&mut self) -> &'a str {
        let start = self.rest;
        self.rest =
            start.trim_start().trim_start_matches(|c: char| c.is_alphanumeric() || "_.$-".contains(c));
        self.since(start)
    }

    /// Skips spaces, and then `symbol` if it follows.
    fn eat(&mut self, symbol: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(symbol).map(|rest| self.rest = rest).is_some()
    }

    fn since(&self, start: &'a str) -> &'a str {
        start[..start.len() - self.rest.len()].trim()
    }
}
