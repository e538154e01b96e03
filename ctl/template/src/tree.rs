//! Syntax tree of a template.

use std::collections::BTreeMap;

use crate::functions::Function;
use crate::value::Value;

/// A template, with the named templates that it defines.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tree {
    pub main: Vec<Node>,
    pub named: BTreeMap<String, Vec<Node>>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Node {
    Text(String),
    /// Prints a value, or assigns it to a variable.
    Print(Pipeline),
    If {
        condition: Pipeline,
        then: Vec<Node>,
        otherwise: Vec<Node>,
    },
    With {
        value: Pipeline,
        then: Vec<Node>,
        otherwise: Vec<Node>,
    },
    Range {
        variables: Option<Loop>,
        over: Expr,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
    Template {
        at: usize,
        name: String,
        argument: Option<Pipeline>,
    },
    Break,
    Continue,
}

/// An expression, whose value may be assigned to a variable.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Pipeline {
    pub variable: Option<Target>,
    pub expr: Expr,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Target {
    pub name: String,
    /// True for `=`, which changes an existing variable, and false for `:=`, which declares a new one.
    pub assigns: bool,
}

/// The loop variables of a `range` action.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Loop {
    pub key: Option<String>,
    pub value: String,
    pub assigns: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Expr {
    pub at: usize,
    pub kind: Kind,
}

impl Expr {
    pub(crate) fn path(at: usize, base: Base, fields: Vec<String>, arguments: Vec<Expr>) -> Expr {
        Expr { at, kind: Kind::Path { base, fields, arguments } }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Kind {
    Literal(Value),
    /// A chain of field accesses that starts at `base`. If there are arguments, the last field is a method.
    Path {
        base: Base,
        fields: Vec<String>,
        arguments: Vec<Expr>,
    },
    Call {
        function: Function,
        arguments: Vec<Expr>,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Base {
    Dot,
    Root,
    Variable(String),
    Value(Box<Expr>),
}
