# fish completion for vswitchctl. The candidates come from `vswitchctl __complete`.

function __vswitchctl_complete
    set -l before (commandline -opc)
    set -l word (commandline -ct)
    set -l lines ($before[1] __complete -- $before[2..-1] "$word" 2>/dev/null)
    if test "$lines[1]" = files
        set -l flag (string match -r -- '^--[^=]*=' "$word")
        for path in (__fish_complete_path (string replace -- "$flag" '' "$word"))
            string join -- '' "$flag" "$path"
        end
    else
        string join -- \n $lines[2..-1]
    end
end

complete -c vswitchctl -f -a '(__vswitchctl_complete)'
