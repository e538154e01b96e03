//! Evaluation of a template for a value.

use std::fmt::{Display, Write};
use std::mem::{replace, take};
use std::sync::Arc;

use crate::budget::Budget;
use crate::functions::{Dialect, Function, call};
use crate::problem::{CALLS_MAX, Located, Problem, STEPS_MAX, fail};
use crate::tree::{Base, Expr, Kind, Loop, Node, Pipeline, Tree};
use crate::value::{Value, find};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Values,
    /// Renders a table's header row. Each field evaluates to its column heading, and some functions leave headings unchanged.
    Headings,
    /// Renders a topology file. Its data is nested maps, so a field of a missing key is missing too. A loop over a missing key is
    /// an error unless the loop has an `else` branch.
    Topology,
}

/// Renders a template whose output may have up to `room` bytes.
pub(crate) fn render(tree: &Tree, root: &Value, mode: Mode, room: usize) -> Result<String, Located> {
    let mut eval = Eval {
        tree,
        mode,
        root: root.clone(),
        variables: Vec::new(),
        out: String::new(),
        steps: 0,
        room,
        budget: Budget::new(),
        calls: 0,
    };
    eval.nodes(&tree.main, root)?;
    Ok(eval.out)
}

/// Control flow action that results from evaluating a template node.
#[derive(PartialEq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Eval<'a> {
    tree: &'a Tree,
    mode: Mode,
    root: Value,
    variables: Vec<(&'a str, Value)>,
    out: String,
    steps: usize,
    /// Maximum length of `out`.
    room: usize,
    budget: Budget,
    /// Current nesting depth of calls to named templates.
    calls: usize,
}

impl<'a> Eval<'a> {
    fn nodes(&mut self, nodes: &'a [Node], dot: &Value) -> Result<Flow, Located> {
        for node in nodes {
            let flow = self.node(node, dot)?;
            if flow != Flow::Next {
                return Ok(flow);
            }
        }
        Ok(Flow::Next)
    }

    /// Evaluates nodes, then drops the variables that they declared.
    fn scope(&mut self, nodes: &'a [Node], dot: &Value, outer: usize) -> Result<Flow, Located> {
        let flow = self.nodes(nodes, dot)?;
        self.variables.truncate(outer);
        Ok(flow)
    }

    fn node(&mut self, node: &'a Node, dot: &Value) -> Result<Flow, Located> {
        let outer = self.variables.len();
        match node {
            Node::Text(text) => self.print(text, 0)?,
            Node::Print(pipeline) => {
                let value = self.pipeline(pipeline, dot)?;
                if pipeline.variable.is_none() {
                    self.print(&value, pipeline.expr.at)?;
                }
            }
            Node::If { condition, then, otherwise } => {
                let branch = if self.pipeline(condition, dot)?.is_truthy() { then } else { otherwise };
                return self.scope(branch, dot, outer);
            }
            Node::With { value, then, otherwise } => {
                let value = self.pipeline(value, dot)?;
                return match value.is_truthy() {
                    true => self.scope(then, &value, outer),
                    false => self.scope(otherwise, dot, outer),
                };
            }
            Node::Range { variables, over, body, otherwise } => {
                let value = self.expr(over, dot)?;
                if self.mode == Mode::Headings {
                    self.print(&value, over.at)?;
                    return Ok(Flow::Next);
                }

                if self.mode == Mode::Topology
                    && matches!(value, Value::Null | Value::Unset)
                    && otherwise.is_empty()
                {
                    return fail(over.at, Problem::UndefinedRange(describe(over)));
                }

                let items = Items::of(over.at, value)?;
                if items.len() == 0 {
                    return self.scope(otherwise, dot, outer);
                }
                self.range(variables.as_ref(), &items, over.at, body)?;
            }
            Node::Template { at, name, argument } => {
                let value = match argument {
                    Some(pipeline) => self.pipeline(pipeline, dot)?,
                    None => Value::Null,
                };
                self.variables.truncate(outer);
                self.template(*at, name, value)?;
            }
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
        }
        Ok(Flow::Next)
    }

    fn range(
        &mut self,
        variables: Option<&'a Loop>,
        items: &Items,
        at: usize,
        body: &'a [Node],
    ) -> Result<(), Located> {
        let outer = self.variables.len();
        for position in 0..items.len() {
            self.step(at)?;

            let (key, item) = items.get(position);
            if let Some(Loop { key: key_name, value, assigns }) = variables {
                let key = key_name.as_deref().map(|name| (name, key));
                for (name, content) in key.into_iter().chain([(value.as_str(), item.clone())]) {
                    self.set(name, content, *assigns, at)?;
                }
            }

            if self.scope(body, &item, outer)? == Flow::Break {
                break;
            }
        }
        Ok(())
    }

    /// Renders a named template. Inside that template, both `.` and `$` start out as `value`.
    fn template(&mut self, at: usize, name: &str, value: Value) -> Result<(), Located> {
        self.spend_on_search(name, 1, at)?;
        let Some(nodes) = self.tree.named.get(name) else {
            return fail(at, Problem::NoTemplate(name.into()));
        };
        if self.calls >= CALLS_MAX {
            return fail(at, Problem::TooManyCalls);
        }

        self.step(at)?;
        self.calls += 1;
        let variables = take(&mut self.variables);
        let root = replace(&mut self.root, value.clone());
        self.nodes(nodes, &value)?;

        self.root = root;
        self.variables = variables;
        self.calls -= 1;
        Ok(())
    }

    fn pipeline(&mut self, pipeline: &'a Pipeline, dot: &Value) -> Result<Value, Located> {
        let value = self.expr(&pipeline.expr, dot)?;
        if let Some(target) = &pipeline.variable {
            self.set(&target.name, value.clone(), target.assigns, pipeline.expr.at)?;
        }
        Ok(value)
    }

    fn set(&mut self, name: &'a str, value: Value, assigns: bool, at: usize) -> Result<(), Located> {
        if assigns && let Some(content) = self.variable(name, at)? {
            *content = value;
        } else {
            self.variables.push((name, value));
        }
        Ok(())
    }

    /// Finds the innermost variable with this name.
    fn variable(&mut self, name: &str, at: usize) -> Result<Option<&mut Value>, Located> {
        let position = self.variables.iter().rposition(|(known, _)| *known == name);
        self.spend_on_search(name, self.variables.len() - position.unwrap_or(0), at)?;
        Ok(position.map(|position| &mut self.variables[position].1))
    }

    fn spend_on_search(&mut self, name: &str, count: usize, at: usize) -> Result<(), Located> {
        self.budget.spend_on_search(name, count).map_err(|problem| Located { at, problem })
    }

    fn expr(&mut self, expr: &'a Expr, dot: &Value) -> Result<Value, Located> {
        self.step(expr.at)?;
        match &expr.kind {
            Kind::Literal(value) => Ok(value.clone()),
            Kind::Path { base, fields, arguments } => {
                let start = match base {
                    Base::Dot => dot.clone(),
                    Base::Root => self.root.clone(),
                    // The parser has checked that the variable is in scope.
                    Base::Variable(name) => self.variable(name, expr.at)?.cloned().unwrap_or(Value::Null),
                    Base::Value(expr) => self.expr(expr, dot)?,
                };

                let value = follow(start, fields, self.mode, &mut self.budget)
                    .map_err(|problem| Located { at: expr.at, problem })?;
                self.method(fields.last(), value, arguments, dot, expr.at)
            }
            Kind::Call { function: function @ (Function::And | Function::Or), arguments } => {
                let mut value = Value::Null;
                for argument in arguments {
                    value = self.expr(argument, dot)?;
                    if value.is_truthy() == (*function == Function::Or) {
                        break;
                    }
                }
                Ok(value)
            }
            Kind::Call { function, arguments } => {
                let values =
                    arguments.iter().map(|a| self.expr(a, dot)).collect::<Result<Vec<Value>, Located>>()?;
                if self.mode == Mode::Headings && function.keeps_headings() {
                    return Ok(values.into_iter().next().unwrap_or(Value::Unset));
                }

                let dialect =
                    if self.mode == Mode::Topology { Dialect::Containerlab } else { Dialect::Docker };
                call(dialect, *function, &values, &mut self.budget)
                    .map_err(|problem| Located { at: expr.at, problem })
            }
        }
    }

    /// Evaluates a field path such as `.A.B`. If the path ends in a method, calls the method.
    fn method(
        &mut self,
        name: Option<&String>,
        value: Value,
        arguments: &'a [Expr],
        dot: &Value,
        at: usize,
    ) -> Result<Value, Located> {
        let name = || name.cloned().unwrap_or_default();
        let (entries, argument) = match (value, arguments) {
            (Value::Lookup(entries), [argument]) => (entries, argument),
            (Value::Lookup(_), _) => return fail(at, Problem::MethodArguments(name())),
            (value, []) => return Ok(value),
            (_, _) => return fail(at, Problem::NotAFunction(format!(".{}", name()))),
        };

        let key = self.expr(argument, dot)?;
        let Some(key) = key.text() else {
            return fail(at, Problem::MethodArguments(name()));
        };

        self.spend_on_search(key, 1 + entries.len(), at)?;
        if self.mode == Mode::Headings {
            return Ok(Value::from(label_heading(key)));
        }
        Ok(find(&entries, key).cloned().unwrap_or(Value::Unset))
    }

    fn print(&mut self, text: &impl Display, at: usize) -> Result<(), Located> {
        self.step(at)?;
        let source = |out: &mut dyn Write| write!(out, "{text}");
        match self.budget.spend_on_source(&source, self.room - self.out.len()).map(|_| source(&mut self.out))
        {
            Ok(Ok(())) => Ok(()),
            _ => fail(at, Problem::TooExpensive),
        }
    }

    fn step(&mut self, at: usize) -> Result<(), Located> {
        self.steps += 1;
        if self.steps > STEPS_MAX { fail(at, Problem::TooExpensive) } else { Ok(()) }
    }
}

fn follow(start: Value, fields: &[String], mode: Mode, budget: &mut Budget) -> Result<Value, Problem> {
    let mut value = start;
    for field in fields {
        value = match (budget.entry(&value, field)?, &value) {
            (Some(inner), _) => inner.clone(),
            (None, Value::Map(_) | Value::UnsetMap) => Value::Null,
            (None, Value::Null) if mode == Mode::Topology => Value::Null,
            // In the header row, a nested field such as `.A.B` uses the heading of `.A`.
            (None, Value::String(_)) if mode == Mode::Headings => value,
            (None, _) => return Err(Problem::NoField { field: field.clone(), of: value.kind() }),
        };
    }
    Ok(value)
}

/// Names the variable that an expression reads, for an error message.
fn describe(expr: &Expr) -> String {
    match &expr.kind {
        Kind::Path { fields, .. } if !fields.is_empty() => format!("'{}'", fields.join(".")),
        Kind::Path { base: Base::Variable(name), .. } => format!("'${name}'"),
        _ => "a value".into(),
    }
}

/// Returns Docker's column heading for a label, which is the last part of the label's name.
fn label_heading(name: &str) -> String {
    name.rsplit('.').next().unwrap_or_default().replace(['-', '_'], " ")
}

/// The elements that a `range` action iterates over.
enum Items {
    List(Arc<[Value]>),
    Map(Arc<[(Value, Value)]>),
    /// The numbers from 0 up to, but not including, this value.
    Numbers(usize),
}

impl Items {
    fn of(at: usize, value: Value) -> Result<Items, Located> {
        match (&value, value.integer()) {
            (_, Some(number)) => Ok(Items::Numbers(usize::try_from(number.max(0)).unwrap_or(usize::MAX))),
            (Value::Null | Value::Unset | Value::UnsetMap, _) => Ok(Items::Numbers(0)),
            (Value::List(items), _) => Ok(Items::List(items.clone())),
            (Value::Map(entries), _) => Ok(Items::Map(entries.clone())),
            (other, _) => fail(at, Problem::WrongKind { function: "range", of: other.kind() }),
        }
    }

    fn len(&self) -> usize {
        match self {
            Items::List(items) => items.len(),
            Items::Map(entries) => entries.len(),
            Items::Numbers(count) => *count,
        }
    }

    /// Returns the index or key of an element, and the element.
    fn get(&self, position: usize) -> (Value, Value) {
        let number = Value::from(i64::try_from(position).unwrap_or(i64::MAX));
        match self {
            Items::List(items) => (number, items[position].clone()),
            Items::Map(entries) => entries[position].clone(),
            Items::Numbers(_) => (number.clone(), number),
        }
    }
}
