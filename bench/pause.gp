# Draw the chart of a pause. bench.sh runs this with gnuplot, in a directory
# where each line of estoraje.writes and etcd.writes has the start and the end of
# a write, in seconds after the kill.

# A point for every write would make a large file. So the line shows, for each
# slice of 20 ms, the slowest write that was under way. Adding 100 seconds makes
# all times positive, so that int() rounds them down.
slowest(file) = "< awk '{ \
    for (slice = int(($1 + 100) * 50); slice <= ($2 + 100) * 50; slice++) \
        if ($2 - $1 > longest[slice]) longest[slice] = $2 - $1 \
    } END { \
        for (slice in longest) print (slice + 0.5) / 50 - 100, 1000 * longest[slice] \
    }' " . file . " | sort -g"

# The chart has its own background, so that it is legible on a dark page too.
set terminal svg size 720,330 font 'sans-serif,14' background 'white'
set key above Left reverse samplen 2
set border 3 linecolor '#808080'
set tics nomirror out scale 0.5,0 textcolor 'black'
set grid ytics linetype 1 linecolor '#e0e0e0'

set xlabel 'Seconds after one server of three is killed'
set xrange [-0.5:*] noextend
set arrow from 0, graph 0 to 0, graph 1 nohead linecolor '#808080'

set ylabel "Slowest write in each 20 ms\n(logarithmic)"
set logscale y
set ytics ('0.1 ms' 0.1, '1 ms' 1, '10 ms' 10, '100 ms' 100, '1 s' 1000, '10 s' 10000)

set style data lines
plot slowest('etcd.writes') linewidth 2 linecolor '#e08000' title 'etcd loses its leader', \
    slowest('estoraje.writes') linewidth 2 linecolor '#0060b0' title 'estoraje loses a node'
