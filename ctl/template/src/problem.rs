//! Template errors, and the limits that templates must stay within.

/// Maximum length of a template, in bytes.
pub const BYTES_MAX: usize = 64 << 10;
/// Maximum nesting depth of blocks, and of parentheses within one action.
pub const DEPTH_MAX: usize = 32;
/// Maximum nesting depth of calls to named templates.
pub const CALLS_MAX: usize = 32;
/// Maximum number of evaluation steps for rendering one value.
pub const STEPS_MAX: usize = 1_000_000;
/// Maximum number of bytes that functions, lookups and printing may read and produce while rendering one value.
pub const WORK_BYTES_MAX: usize = 256 << 20;
/// Maximum size of the output, and of a string that a function returns, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 64 << 20;

/// An error in a template, with its position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template, character {character}: {problem}")]
pub struct TemplateError {
    /// Position in the source, counted from 1.
    pub character: usize,
    pub problem: Problem,
}

/// The cause of a [`TemplateError`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("the template is longer than {BYTES_MAX} bytes")]
    TooLong,
    #[error("more than {DEPTH_MAX} levels of nesting")]
    TooDeep,
    #[error("'{{{{' without '}}}}'")]
    Unclosed,
    #[error("a string without its closing quote")]
    UnclosedString,
    #[error("a comment without '*/}}}}'")]
    UnclosedComment,
    #[error("unknown escape '\\{0}' in a string")]
    UnknownEscape(char),
    #[error("unexpected '{0}'")]
    Unexpected(String),
    #[error("missing value or command")]
    Empty,
    #[error("the number is too large")]
    NumberTooLarge,
    #[error("unknown function '{name}'; valid functions: {}", .known.join(", "))]
    UnknownFunction { name: String, known: Vec<&'static str> },
    #[error("'define' inside another block; move it to the top level")]
    NestedDefine,
    #[error("expected a template name in quotes")]
    NoTemplateName,
    #[error("no template '{0}' is defined")]
    NoTemplate(String),
    #[error("more than {CALLS_MAX} nested template calls")]
    TooManyCalls,
    #[error("'break' or 'continue' outside of a range")]
    NoLoop,
    #[error("'{0}' takes one argument, a string")]
    MethodArguments(String),
    #[error("'{0}' is not a function and takes no arguments")]
    NotAFunction(String),
    #[error("wrong number of arguments for '{0}'")]
    Arguments(&'static str),
    #[error("undefined variable '{0}'")]
    UndefinedVariable(String),
    #[error("'{{{{{0}}}}}' has no matching opening action, such as if or range")]
    Stray(&'static str),
    #[error("a block without '{{{{end}}}}'")]
    MissingEnd,
    #[error("can't evaluate field {field} in {of}")]
    NoField { field: String, of: &'static str },
    #[error("'{function}' cannot be applied to {of}")]
    WrongKind { function: &'static str, of: &'static str },
    #[error("'{0}' overflows or divides by zero")]
    NoResult(&'static str),
    #[error("'{0}' is not an IP prefix, such as 192.0.2.0/24")]
    NotAPrefix(String),
    #[error("'slice' would build a list with more than {BYTES_MAX} bytes or {DEPTH_MAX} levels")]
    ListTooLarge,
    #[error("'range' loops over {0}, which is not defined")]
    UndefinedRange(String),
    #[error("index or count {0} is out of range")]
    NoElement(String),
    #[error(
        "the template needs more than {STEPS_MAX} steps, {WORK_BYTES_MAX} bytes of intermediate data or {OUTPUT_BYTES_MAX} \
         bytes of output"
    )]
    TooExpensive,
}

/// A problem with its byte position in the source.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Located {
    pub at: usize,
    pub problem: Problem,
}

impl Located {
    pub(crate) fn in_source(self, source: &str) -> TemplateError {
        let before = source.char_indices().take_while(|(at, _)| *at < self.at).count();
        TemplateError { character: before + 1, problem: self.problem }
    }
}

pub(crate) fn fail<T>(at: usize, problem: Problem) -> Result<T, Located> {
    Err(Located { at, problem })
}
