//! Templates of Go's package `text/template`, with the functions that Vault adds.
//!
//! There are pipelines, variables, `if` and `with`. There are no loops and no nested templates, so the
//! work is bounded by the length of the text. Errors quote the template, which is no secret.

mod format;
mod functions;
mod parser;
#[cfg(test)]
mod tests;

use std::fmt;

/// Maximum length of a template, of each value, and of the result.
const MAX_BYTES: usize = 16_384;

/// A parsed template.
pub struct Template<'a>(Vec<Node<'a>>);

enum Node<'a> {
    Text(&'a str),
    /// The text between the braces, and its meaning.
    Action(&'a str, Pipeline<'a>),
    Branch {
        is_with: bool,
        condition: Pipeline<'a>,
        then: Vec<Node<'a>>,
        otherwise: Vec<Node<'a>>,
    },
}

struct Pipeline<'a> {
    /// The variable that gets the result, and whether this declares it.
    target: Option<(&'a str, bool)>,
    /// The source and the operands of each command.
    commands: Vec<(&'a str, Vec<Operand<'a>>)>,
}

enum Operand<'a> {
    Constant(Value),
    Field(&'a str),
    /// `$name`, or the dot.
    Variable(&'a str),
    Function(&'a str),
    Group(Pipeline<'a>),
}

#[derive(Clone, PartialEq, PartialOrd)]
enum Value {
    Text(String),
    Number(i64),
    Bool(bool),
}

impl Value {
    fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Number(number) => *number != 0,
            Self::Bool(value) => *value,
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => text.fmt(formatter),
            Self::Number(number) => number.fmt(formatter),
            Self::Bool(value) => value.fmt(formatter),
        }
    }
}

/// The input of a template.
pub struct Data<'a> {
    /// Name of the data's type in Vault, for its error messages.
    pub type_name: &'a str,
    /// Names and values of the fields.
    pub fields: &'a [(&'a str, &'a str)],
    /// The time in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl<'a> Template<'a> {
    /// Parses a template.
    pub fn parse(text: &'a str) -> Result<Self, String> {
        check_length(text.len())?;
        parser::parse(text).map(Self)
    }

    /// Executes the template.
    pub fn render(&self, data: &Data<'_>) -> Result<String, String> {
        let mut run = Run { data, variables: Vec::new(), output: String::new() };
        run.nodes(&self.0)?;
        Ok(run.output)
    }

    /// Executes a template that has only text and fields. The error is the first other action.
    ///
    /// It is for escaped values, which no function may change.
    pub fn substitute(&self, field: impl Fn(&str) -> Option<String>) -> Result<String, &'a str> {
        let part = |node: &Node<'a>| match node {
            Node::Text(text) => Ok((*text).to_owned()),
            Node::Action(source, pipeline) => match (pipeline.target, &pipeline.commands[..]) {
                (None, [(_, operands)]) => match operands[..] {
                    [Operand::Field(name)] => field(name).ok_or(*source),
                    _ => Err(*source),
                },
                _ => Err(*source),
            },
            Node::Branch { is_with, .. } => Err(if *is_with { "with" } else { "if" }),
        };
        self.0.iter().map(part).collect()
    }
}

/// One execution of a template.
struct Run<'a> {
    data: &'a Data<'a>,
    /// The variables in scope, the innermost last.
    variables: Vec<(&'a str, Value)>,
    output: String,
}

impl<'a> Run<'a> {
    fn nodes(&mut self, nodes: &[Node<'a>]) -> Result<(), String> {
        for node in nodes {
            match node {
                Node::Text(text) => self.output.push_str(text),
                Node::Action(_, pipeline) => {
                    let value = self.pipeline(pipeline)?;
                    self.output.extend(pipeline.target.is_none().then(|| value.to_string()));
                }
                Node::Branch { is_with, condition, then, otherwise } => {
                    let scope = self.variables.len();
                    let value = self.pipeline(condition)?;
                    let is_true = value.is_true();
                    self.variables.extend((*is_with && is_true).then_some((".", value)));
                    self.nodes(if is_true { then } else { otherwise })?;
                    self.variables.truncate(scope);
                }
            }
            check_length(self.output.len())?;
        }
        Ok(())
    }

    fn pipeline(&mut self, pipeline: &Pipeline<'a>) -> Result<Value, String> {
        let mut piped = None;
        for (source, operands) in &pipeline.commands {
            piped = Some(match &operands[..] {
                [Operand::Function(name), operands @ ..] => self.call(source, name, operands, piped)?,
                [operand] if piped.is_none() => self.operand(operand)?,
                _ => return Err(format!("at <{source}>: can't give argument to non-function")),
            });
        }
        let value = piped.ok_or("missing value for command")?;
        match pipeline.target {
            Some((name, true)) => self.variables.push((name, value.clone())),
            Some((name, false)) => *self.variable(name)? = value.clone(),
            None => {}
        }
        Ok(value)
    }

    fn call(
        &mut self,
        source: &str,
        name: &str,
        operands: &[Operand<'a>],
        piped: Option<Value>,
    ) -> Result<Value, String> {
        let (mut arguments, mut bytes) = (Vec::new(), 0);
        for operand in operands {
            let value = self.operand(operand)?;
            // `and` and `or` stop at the argument that decides.
            if matches!((name, value.is_true()), ("and", false) | ("or", true)) {
                return Ok(value);
            }
            bytes += value.to_string().len();
            check_length(bytes)?;
            arguments.push(value);
        }
        arguments.extend(piped);
        functions::call(name, &arguments, self.data.now_ms)
            .map_err(|why| format!("at <{source}>: error calling {name}: {why}"))
    }

    fn operand(&mut self, operand: &Operand<'a>) -> Result<Value, String> {
        match operand {
            Operand::Constant(value) => Ok(value.clone()),
            Operand::Field(name) => match self.data.fields.iter().find(|(known, _)| known == name) {
                Some((_, value)) => Ok(Value::Text((*value).to_owned())),
                None => {
                    Err(format!("at <.{name}>: can't evaluate field {name} in type {}", self.data.type_name))
                }
            },
            Operand::Variable(name) => self.variable(name).cloned(),
            Operand::Function(name) => self.call(name, name, &[], None),
            Operand::Group(pipeline) => self.pipeline(pipeline),
        }
    }

    fn variable(&mut self, name: &str) -> Result<&mut Value, String> {
        let found = self.variables.iter_mut().rfind(|(known, _)| *known == name);
        found.map(|(_, value)| value).ok_or_else(|| format!("at <{name}>: undefined variable"))
    }
}

fn check_length(bytes: usize) -> Result<(), String> {
    if bytes > MAX_BYTES { Err(format!("a text has more than {MAX_BYTES} bytes")) } else { Ok(()) }
}
