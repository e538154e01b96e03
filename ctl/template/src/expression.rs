//! Parser of expressions: pipelines, calls, operands.

use crate::functions::{ARGUMENTS_MAX, Dialect, Function};
use crate::lex::Token;
use crate::problem::{DEPTH_MAX, Located, Problem, fail};
use crate::tree::{Base, Expr, Kind};
use crate::value::Value;

pub(crate) type Tokens = [(usize, Token)];

/// Parser for template expressions. It tracks which variables are in scope.
pub(crate) struct Expressions {
    pub dialect: Dialect,
    pub variables: Vec<String>,
}

/// The first element of a command in a template pipeline.
enum Head {
    Function(usize, Function),
    /// A field path such as `.A.B`. If arguments follow, it is a method call, as in `.Label "key"`.
    Path(usize, Base, Vec<String>),
    Other,
}

impl Expressions {
    /// Parses all tokens as one expression.
    pub(crate) fn whole(&self, at: usize, tokens: &Tokens) -> Result<Expr, Located> {
        let mut rest = tokens;
        let expr = self.pipeline(at, &mut rest, 0)?;
        match rest.first() {
            None => Ok(expr),
            Some((at, token)) => fail(*at, Problem::Unexpected(token.to_string())),
        }
    }

    /// Checks that a variable is in scope.
    pub(crate) fn check(&self, at: usize, name: &String) -> Result<(), Located> {
        let known = name.is_empty() || self.variables.contains(name);
        if known { Ok(()) } else { fail(at, Problem::UndefinedVariable(format!("${name}"))) }
    }

    /// Parses `command | command ...`; each command receives the result of the previous one as its last argument.
    fn pipeline(&self, at: usize, rest: &mut &Tokens, depth: usize) -> Result<Expr, Located> {
        let mut expr = self.command(at, rest, depth, None)?;
        let mut stages = 0;
        while let [(at, Token::Pipe), after @ ..] = *rest {
            stages += 1;
            if stages > DEPTH_MAX {
                return fail(*at, Problem::TooDeep);
            }
            *rest = after;
            expr = self.command(*at, rest, depth, Some(expr))?;
        }
        Ok(expr)
    }

    fn command(
        &self,
        at: usize,
        rest: &mut &Tokens,
        depth: usize,
        piped: Option<Expr>,
    ) -> Result<Expr, Located> {
        let head = self.head(rest)?;
        let first = rest.first().map(|(_, token)| token.to_string());

        let mut operands = Vec::new();
        while let Some((_, token)) = rest.first() {
            if matches!(token, Token::Pipe | Token::Close) {
                break;
            }
            operands.push(self.operand(rest, depth)?);
            if operands.len() > ARGUMENTS_MAX {
                return fail(at, Problem::TooDeep);
            }
        }

        let is_call = piped.is_some() || operands.len() > 1;
        operands.extend(piped);
        match head {
            Head::Function(at, function) if function.takes(operands.len()) => {
                Ok(Expr { at, kind: Kind::Call { function, arguments: operands } })
            }
            Head::Function(at, function) => fail(at, Problem::Arguments(function.name())),
            Head::Path(at, base, fields) => Ok(Expr::path(at, base, fields, operands)),
            Head::Other if is_call => match first {
                Some(token) => fail(at, Problem::NotAFunction(token)),
                None => fail(at, Problem::Empty),
            },
            Head::Other => operands.pop().map_or_else(|| fail(at, Problem::Empty), Ok),
        }
    }

    fn function(&self, name: &str) -> Option<Function> {
        self.dialect.functions().find(|function| function.name() == name)
    }

    /// Parses the name of a function or a path at the start of a command.
    fn head(&self, rest: &mut &Tokens) -> Result<Head, Located> {
        let [(at, token), after @ ..] = *rest else { return Ok(Head::Other) };
        let head = match token {
            Token::Word(word) => match self.function(word) {
                Some(function) => Head::Function(*at, function),
                None => return fail(*at, unknown(word, self.dialect)),
            },
            Token::Field(fields) if !fields.is_empty() => Head::Path(*at, Base::Dot, fields.clone()),
            Token::Variable(name, fields) if !fields.is_empty() => {
                self.check(*at, name)?;
                Head::Path(*at, variable(name), fields.clone())
            }
            _ => return Ok(Head::Other),
        };

        *rest = after;
        Ok(head)
    }

    fn operand(&self, rest: &mut &Tokens, depth: usize) -> Result<Expr, Located> {
        let [(at, token), after @ ..] = *rest else { return fail(0, Problem::Empty) };
        let at = *at;
        *rest = after;

        let kind = match token {
            Token::Literal(value) => Kind::Literal(value.clone()),
            Token::Field(fields) => return Ok(Expr::path(at, Base::Dot, fields.clone(), Vec::new())),
            Token::Variable(name, fields) => {
                self.check(at, name)?;
                return Ok(Expr::path(at, variable(name), fields.clone(), Vec::new()));
            }
            Token::Word(word) if word == "nil" => Kind::Literal(Value::Null),
            Token::Word(word) => match self.function(word) {
                Some(function) if function.takes(0) => Kind::Call { function, arguments: Vec::new() },
                Some(function) => return fail(at, Problem::Arguments(function.name())),
                None => return fail(at, Problem::Unexpected(word.clone())),
            },
            Token::Open => return self.parenthesis(at, rest, depth),
            Token::Chain(_) | Token::Close | Token::Pipe | Token::Comma | Token::Define | Token::Assign => {
                return fail(at, Problem::Unexpected(token.to_string()));
            }
        };
        Ok(Expr { at, kind })
    }

    /// Parses `(pipeline)` or `(pipeline).Field`.
    fn parenthesis(&self, at: usize, rest: &mut &Tokens, depth: usize) -> Result<Expr, Located> {
        if depth >= DEPTH_MAX {
            return fail(at, Problem::TooDeep);
        }
        let inner = self.pipeline(at, rest, depth + 1)?;
        let [(_, Token::Close), after @ ..] = *rest else {
            return fail(at, Problem::Unexpected("(".into()));
        };
        *rest = after;
        if let [(at, Token::Chain(fields)), after @ ..] = *rest {
            *rest = after;
            return Ok(Expr::path(*at, Base::Value(Box::new(inner)), fields.clone(), Vec::new()));
        }
        Ok(inner)
    }
}

fn variable(name: &str) -> Base {
    if name.is_empty() { Base::Root } else { Base::Variable(name.into()) }
}

fn unknown(word: &str, dialect: Dialect) -> Problem {
    match word {
        "nil" | "if" | "else" | "end" | "range" | "with" | "define" | "template" | "block" | "break"
        | "continue" => Problem::Unexpected(word.into()),
        _ => Problem::UnknownFunction {
            name: word.into(),
            known: dialect.functions().map(Function::name).collect(),
        },
    }
}
